"""The list of cases, and the constants that they share."""

KV_FORMATS = ["simple", "json", "fields", "hex:simple", "hex:json", "hex:fields"]
PLAIN = ["simple", "json", "fields"]
STATUS_FORMATS = ["simple", "json", "fields", "table"]
BRIEF = ["simple", "json"]
# TTL of leases whose renewal or expiry a case waits for. It outlasts two commands on a busy machine.
SHORT_TTL = 6

CASES = []


def case(name, fresh=False, size=1, once=False):
    """Registers a case. fresh: uses new servers; size: number of members of each side; once: runs with one client
    only."""
    def register(function):
        CASES.append({"name": name, "run": function, "fresh": fresh, "size": size, "once": once})
        return function
    return register
