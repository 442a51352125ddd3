"""Runs the Python recipes with failed members and with lost or late requests.

Each case is a program of its own, because `store.py` keeps its endpoints in the process.
"""

import os
import pathlib
import signal
import subprocess
import sys
import tempfile

ROOT = pathlib.Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT / "tests/clients"))
from launcher import Cluster, Member
from ports import free_port

# Exceeds the election timeout and several retries on a busy machine.
SECONDS_MAX = 20

CLAIM = "import swap; assert swap.claim('cage', 'lion') == 'lion'"
# Writes at the healthy member, and starts the watch at the other.
WATCH = """
import store
store.ENDPOINTS.reverse()
_, _, revision = store.txn([], [store.put('watched', '')])
store.ENDPOINTS.reverse()
next(store.changes('watched', revision - 1))
"""
UNREACHABLE = """
import store
try:
    store.read(store.prefixed('a'))
except SystemExit as error:
    assert 'nobody answers' in str(error)
else:
    assert False
"""
# The first `end` stands for an attempt whose response was lost, or for the expiry.
END_TWICE = "import store; lease = store.Lease(60); lease.end(); lease.end()"
QUEUE = """
import store, workqueue
queue, ant, bee = workqueue.Queue('items'), store.Lease(60), store.Lease(60)
queue.add('1', 'a', ant)
queue.add('2', 'b', ant)
first = queue.take(ant)
assert queue.take(bee)['value'] == 'b'
assert queue.finish(first, ant)
"""
# `overtake` repeats the requests of one call after the next, like attempts that have timed out.
OVERTAKE = """
import lock, notify, store, workqueue
def overtake(first, second):
    sent, ask = [], store.ask
    store.ask = lambda *request: sent.append(request) or ask(*request)
    first()
    store.ask = ask
    second()
    for request in sent:
        ask(*request)
"""
LATE_WRITE = """
held = lock.Lock('locks/late', 'ant', store.Lease(60))
assert held.wait()
overtake(lambda: held.write('late', 'old'), lambda: held.write('late', 'new'))
assert store.read(store.prefixed('late'))[0][0]['value'] == 'new'
assert held.write('late', 'locked')
held.unlock()
assert not held.write('late', 'unlocked')
"""
LATE_BARRIER = """
queue = workqueue.Queue('late')
is_held = lambda: bool(store.read({'key': store.coded(queue.barrier)})[0])
overtake(queue.hold, queue.release)
assert not is_held()
overtake(queue.release, queue.hold)
assert is_held()
"""
LATE_TASK = """
overtake(lambda: notify.announce('late', 'old'), lambda: notify.announce('late', 'new'))
assert notify.await_task('late') == 'new'
"""

STANDBY = """
import election, store
ant, bee = (election.stand('standby', who, store.Lease(60)) for who in ('ant', 'bee'))
assert not bee.write('standby', 'bee') and ant.write('standby', 'ant')
ant.unlock()
assert bee.write('standby', 'bee')
"""
REPLACE = """
import config, store
assert config.replace('replaced', '10', 0)
revision = store.read(store.prefixed('replaced'))[0][0]['mod_revision']
assert config.publish('replaced', '20')
assert not config.replace('replaced', '11', revision)
"""
RESTART = """
import notify, store
first, second = (notify.Reporter('restart', 'ant', store.Lease(60)) for _ in range(2))
assert first.report(30) and not second.report(100)
"""
BINARY = """
import config, store
config.publish('binary', '10')
values = config.subscribe('binary')
assert next(values) == '10'
store.ask('kv/put', {'key': store.coded('binary.sig'), 'value': '//4='})
config.publish('binary', '20')
assert next(values) == '20'
"""
FULL = """
import store, workqueue
lease = store.Lease(60)
alarm = {'memberID': store.ask('maintenance/status', {})['header']['member_id'], 'alarm': 'NOSPACE'}
store.ask('maintenance/alarm', alarm | {'action': 'ACTIVATE'})
try:
    workqueue.Queue('full').add('1', 'a', lease)
except SystemExit as error:
    assert 'space exceeded' in str(error)
else:
    assert False
"""


def run_case(name: str, program: str, endpoints: list[str], recipes: pathlib.Path) -> bool:
    """Runs a program beside the recipes and prints the result. Returns true if it has failed."""
    environment = os.environ | {"ETCDCTL_ENDPOINTS": ",".join(endpoints)}
    argv = [sys.executable, "-B", "-c", program]
    try:
        status = subprocess.call(argv, cwd=recipes, env=environment, timeout=SECONDS_MAX)
        error = f"exit status {status}" if status else ""
    except subprocess.TimeoutExpired:
        error = f"still runs after {SECONDS_MAX} s"
    print(f"WRONG {name}: {error}" if error else f"ok    {name}", flush=True)
    return bool(error)


def run_cases(server: pathlib.Path, recipes: pathlib.Path) -> int:
    """Returns the number of failed cases."""
    with tempfile.TemporaryDirectory(prefix="fated-recipes-") as directory, Member(server, directory) as member:
        healthy, closed = member.wait_ready().client, f"127.0.0.1:{free_port()}"
        # To a client, the survivor of two members looks like a member behind a partition.
        pair = Cluster("pair", server, 2, directory)
        try:
            pair.start()
            pair.stop(pair.members[1:], signal.SIGKILL)
            isolated = pair.members[0].client
            cases = [
                ("the first endpoint is down", CLAIM, [closed, healthy]),
                ("all endpoints are down", UNREACHABLE, [closed, closed]),
                ("a request leaves a member without a leader", CLAIM, [isolated, healthy]),
                ("a watch leaves a member without a leader", WATCH, [isolated, healthy]),
                ("a lease that is gone is revoked", END_TWICE, [healthy]),
                ("a queue is named items", QUEUE, [healthy]),
                ("a write under a lock arrives late", OVERTAKE + LATE_WRITE, [healthy]),
                ("a change of a barrier arrives late", OVERTAKE + LATE_BARRIER, [healthy]),
                ("an announcement arrives late", OVERTAKE + LATE_TASK, [healthy]),
                ("a standby does not write", STANDBY, [healthy]),
                ("a value has changed since it was read", REPLACE, [healthy]),
                ("a worker restarts under its name", RESTART, [healthy]),
                ("a binary value is beside a subscribed one", BINARY, [healthy]),
                # The last case, because it leaves an alarm.
                ("the store is full", FULL, [healthy]),
            ]
            return sum(run_case(*case, recipes) for case in cases)
        finally:
            pair.stop(sig=signal.SIGKILL)
