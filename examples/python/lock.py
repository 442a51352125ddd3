"""`lock.py NAME WHO...`: several clients acquire the same lock."""

import sys
import threading
import time

from store import Lease, changes, delete, equal, get, prefixed, put, txn


class Lock:
    """A position in the queue for a lock. The first in the queue holds the lock.

    The lease identifies the position, so use a new one for each `Lock`, and end it after `unlock`."""

    def __init__(self, name, who, lease):
        self.line, self.key = f"{name}/", f"{name}/{lease.id:016x}"
        # If the response to a first attempt was lost, the key exists and keeps its position.
        absent = equal(self.key, "version", 0)
        _, found, _ = txn([absent], [put(self.key, who, lease.id), get(self.key)], [get(self.key)])
        # The fencing token. It increases with each new holder, so the protected resource can reject
        # requests of earlier holders.
        self.token = found[0]["create_revision"]
        self.is_ours = equal(self.key, "create_revision", self.token)

    def read_predecessor(self) -> tuple[bool, list[dict], int]:
        """Reads the key before this one in the queue. The transaction fails if the position is lost."""
        before = prefixed(
            self.line,
            max_create_revision=self.token - 1,
            sort_order="DESCEND",
            sort_target="CREATE",
            limit=1,
        )
        return txn([self.is_ours], [{"request_range": before}])

    def wait(self):
        """Waits for the lock. Returns False if this client's position in the queue was lost."""
        while True:
            ours, found, revision = self.read_predecessor()
            if not ours or not found:
                return ours
            # Each client watches only the one before it, so that a release wakes one client, not all.
            next((kind for kind, _ in changes(found[0]["key"], revision) if kind == "gone"), None)

    def write(self, key, value):
        """Writes only if the lock is held. The store checks this in the same transaction,
        because the lease may have expired since this process last checked the time."""
        # A position without a predecessor is the first one for as long as its key exists.
        if self.read_predecessor()[1]:
            return False
        while True:
            ours, found, _ = txn([self.is_ours], [get(key)])
            if not ours:
                return False
            # Without this comparison, a delayed attempt would undo a later write of this holder.
            unchanged = equal(key, "mod_revision", found[0]["mod_revision"] if found else 0)
            if txn([self.is_ours, unchanged], [put(key, value)])[0]:
                return True

    def unlock(self):
        txn([self.is_ours], [delete(self.key)])


def work(lock, lease, who):
    if lock.wait():
        print(f"{who} has the lock, with token {lock.token}", flush=True)
        time.sleep(0.3)
        if lock.write("last", who):
            print(f"{who} gives it back", flush=True)
        lock.unlock()
    lease.end()


if __name__ == "__main__":
    name, *everybody = sys.argv[1:]
    for who in everybody:
        lease = Lease(5)
        lock = Lock(f"locks/{name}", who, lease)
        threading.Thread(target=work, args=(lock, lease, who)).start()
