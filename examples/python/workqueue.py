"""`workqueue.py NAME ITEM ITEM ITEM`: two workers process a queue. One of them fails at work."""

import sys

from store import Lease, changes, coded, delete, equal, get, prefixed, put, read, txn


class Queue:
    """A queue in which one worker processes each item, in the order of insertion. A barrier blocks all
    items until it is removed.

    A worker claims an item with a second key, which is attached to the worker's lease, and deletes the
    item only when it is done. If the worker fails, its lease expires and another worker takes the
    item."""

    def __init__(self, name):
        self.name = f"queues/{name}"
        self.barrier = f"{self.name}/barrier"

    def add(self, id, value, lease):
        """Adds an item. The id must be unique among all items, including finished ones."""
        # If the response is lost, the item may be in the queue or already done. The receipt prevents a
        # retry from adding it again. The receipt is deleted with the lease, and a later retry fails
        # because the lease is gone.
        receipt = f"{self.name}/receipts/{id}"
        item = f"{self.name}/items/{id}"
        txn([equal(receipt, "version", 0)], [put(item, value), put(receipt, "", lease.id)])

    def take(self, lease):
        """Takes the oldest item that no worker has claimed, or waits for one. The lease identifies the
        worker, so two workers must not share it."""
        items = f"{self.name}/items/"
        while True:
            everything = prefixed(f"{self.name}/", sort_order="ASCEND", sort_target="CREATE")
            found, revision = read(everything | {"keys_only": True})
            there = {one["key"] for one in found}
            free = [one for one in found if one["key"].startswith(items)]
            free = [one for one in free if self.claim_key(one) not in there]
            if not free or self.barrier in there:
                # Starts at the revision after the read, so that no change is missed.
                next(changes(f"{self.name}/", revision), None)
                continue
            for item in read({"key": coded(free[0]["key"])})[0]:
                if self.try_take(item, lease):
                    return item

    def try_take(self, item, lease):
        """Claims an item if it still exists, no other worker has claimed it, and there is no
        barrier."""
        taken = self.claim_key(item)
        same = equal(item["key"], "mod_revision", item["mod_revision"])
        free = [same, equal(taken, "version", 0), equal(self.barrier, "version", 0)]
        done, found, _ = txn(free, [put(taken, "", lease.id)], [get(taken)])
        # The item is also claimed if a first attempt succeeded and its response was lost.
        return done or any(one["lease"] == lease.id for one in found)

    def finish(self, item, lease):
        """Removes a finished item. Returns False if this worker has lost its claim. Another worker
        then processes the item, unless an attempt whose response was lost has removed it."""
        taken = self.claim_key(item)
        is_ours = equal(taken, "lease", lease.id)
        # Two transactions, so that the first one can be repeated.
        done, _, _ = txn([is_ours], [delete(item["key"])])
        txn([is_ours], [delete(taken)])
        return done

    def claim_key(self, item):
        """Returns the key with which a worker claims an item."""
        return f"{self.name}/taken/" + item["key"].removeprefix(f"{self.name}/items/")

    def hold(self):
        """Sets the barrier: workers take no further items."""
        self.change_barrier(put(self.barrier, ""))

    def release(self):
        """Removes the barrier."""
        self.change_barrier(delete(self.barrier))

    def change_barrier(self, change: dict) -> None:
        """Applies a change, and makes all earlier attempts fail. The comparison needs a key of its
        own, because a barrier that was set and removed looks like one that never existed."""
        key = f"{self.name}/barrier-changes"
        while True:
            _, found, _ = txn([], [get(key)])
            unchanged = equal(key, "version", found[0]["version"] if found else 0)
            if txn([unchanged], [change, put(key, "")])[0]:
                return


if __name__ == "__main__":
    name, *items = sys.argv[1:]
    queue, ant = Queue(name), Lease(10)
    queue.hold()
    for number, item in enumerate(items):
        queue.add(f"{ant.id:x}-{number}", item, ant)
    print(f"{', '.join(items)} wait behind the barrier")
    queue.release()

    # This lease is not renewed, as if its worker had died.
    item = queue.take(Lease(2, renewed=False))
    print(f"bee takes {item['value']} and dies")
    for _ in items:
        item = queue.take(ant)
        if queue.finish(item, ant):
            print(f"ant has done {item['value']}", flush=True)
    ant.end()
