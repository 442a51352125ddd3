"""`config.py KEY VALUE...`: publishes one value after the other while a subscriber follows them."""

import sys
import threading

from store import changes, coded, equal, get, put, read, txn


def publish(key, value):
    """Publishes a value in place of any current one. Returns False if another client published
    one during this call."""
    before, _ = read({"key": coded(key)})
    return replace(key, value, before[0]["mod_revision"] if before else 0)


def replace(key: str, value: str, revision: int) -> bool:
    """Publishes a value in place of the one with this `mod_revision`, or of none for 0. Returns False
    if the key has another value by now. Use it for a value that depends on the earlier one."""
    # Without this comparison, a delayed retry would restore an old value.
    unchanged = equal(key, "mod_revision", revision)
    done, found, _ = txn([unchanged], [put(key, value)], [get(key)])
    return done or any(one["value"] == value for one in found)


def subscribe(key):
    """Yields the current value, and each later one."""
    while True:
        now, revision = read({"key": coded(key)})
        yield from (one["value"] for one in now)
        # Starts at the revision after the read, so that no change is missed.
        for kind, one in changes(key, revision):
            if kind == "put" and one["key"] == key:
                yield one["value"]


if __name__ == "__main__":
    key, first, *others = sys.argv[1:]
    publish(key, first)
    publisher = threading.Thread(target=lambda: [publish(key, value) for value in others])
    values = subscribe(key)
    for number in range(len(others) + 1):
        print(f"{key} is {next(values)}", flush=True)
        if number == 0:
            # A subscriber that starts later receives the current value first.
            publisher.start()
