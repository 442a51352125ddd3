"""`notify.py TASK WORKER WORKER`: two workers report their progress on a task. The second one
fails."""

import sys
import threading
import time

from config import publish
from store import Lease, equal, follow, get, put, txn


def announce(task, what):
    """Publishes a task to all workers that wait for it."""
    while not publish(f"tasks/{task}/what", what):
        pass


def await_task(task):
    """Waits for a task and returns its description."""
    return next(one["value"] for found in follow(f"tasks/{task}/what") for one in found.values())


class Reporter:
    """Reports the progress of one worker on one task."""

    def __init__(self, task, who, lease):
        self.key, self.lease, self.sent = f"tasks/{task}/workers/{who}", lease, 0

    def report(self, percent):
        """Reports the progress. Returns False if the report was not stored: the lease has expired, or
        the key still has the report of an earlier worker with this name."""
        # Reports also serve as heartbeats: the key is deleted when the lease expires. The final
        # report has no lease, so it stays.
        lease = 0 if percent == 100 else self.lease.id
        # Each write increments the version of the key. A delayed retry finds another version than it
        # expects, so the progress never decreases.
        is_next = equal(self.key, "version", self.sent)
        done, found, _ = txn([is_next], [put(self.key, str(percent), lease)], [get(self.key)])
        self.sent += 1
        # The report is also stored if a first attempt succeeded and its response was lost.
        ours = (self.sent, str(percent), lease)
        return done or any((one["version"], one["value"], one["lease"]) == ours for one in found)


def oversee(task):
    """Yields each report as worker and percentage. The percentage is None if the worker was lost."""
    prefix, before = f"tasks/{task}/workers/", {}
    for found in follow(prefix):
        for key in before.keys() - found.keys():
            yield key.removeprefix(prefix), None
        for key, one in found.items():
            if before.get(key) != one:
                yield key.removeprefix(prefix), int(one["value"])
        before = found


def work(task, who, steps):
    await_task(task)
    # A worker that does not finish stops without a report, and its lease expires.
    reporter = Reporter(task, who, Lease(2, renewed=steps[-1] == 100))
    for percent in steps:
        time.sleep(0.2)
        reporter.report(percent)


if __name__ == "__main__":
    task, first, second = sys.argv[1:]
    workers = threading.Thread(
        target=lambda: [work(task, first, [30, 60, 100]), work(task, second, [30])]
    )
    workers.start()
    announce(task, "count the sheep")
    for who, percent in oversee(task):
        print(f"{who} is lost" if percent is None else f"{who} has done {percent} %", flush=True)
        if percent is None:
            break
