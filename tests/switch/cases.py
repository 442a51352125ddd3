#!/usr/bin/env python3
"""Takes over directories in special states, which each version of etcd has written itself."""

import argparse
import contextlib
import json
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from typing import Any

from rounds import ETCD, Failed, Workload, encode, run, wait_for

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "clients"))
from launcher import CLIENTS, ROOT, WAIT_SECONDS, Broken, Member, form_cluster
from ports import free_port

FLAGS = ["--heartbeat-interval=50", "--election-timeout=500", "--bcrypt-cost=4"]


class Case:
    """Members of one version of etcd."""

    def __init__(self, version: str, binaries: pathlib.Path, folder: pathlib.Path) -> None:
        self.version, self.binaries, self.folder = version, binaries, folder
        self.members: list[Member] = []

    def add(self, *flags: str) -> Member:
        self.members.append(Member(ETCD[self.version], self.folder, f"m{len(self.members) + 1}", [*FLAGS, *flags]))
        return self.members[-1]

    def start_cluster(self, *flags: str) -> list[Member]:
        members = [self.add(*flags) for _ in range(3)]
        form_cluster(members)
        for member in [member.start() for member in members]:
            member.wait_ready()
        return members

    def switch(self, member: Member, *flags: str) -> Member:
        member.end(signal.SIGKILL)
        member.binary, member.flags = self.binaries / "fated", [*FLAGS, "--from-etcd", *flags]
        return member.start()

    def start_etcd(self, member: Member) -> Member:
        member.end(signal.SIGKILL)
        member.binary, member.flags = ETCD[self.version], FLAGS
        return member.start().wait_ready()

    def utl(self, *words: Any) -> str:
        done = run([self.binaries / "fatedutl", *words])
        assert done.returncode == 0, done.stderr
        return done.stdout


def ctl(member: Member, line: str, must_succeed: bool = True) -> Any:
    """Runs etcdctl. Returns the JSON that it prints without the header, or else the text."""
    command = [CLIENTS / "etcd/etcdctl", f"--endpoints={member.client}", "--command-timeout=30s", "-w", "json"]
    done = run([*command, *line.split()])
    assert (done.returncode == 0) == must_succeed, f"{line}: {done.stderr}"
    try:
        printed = json.loads(done.stdout)
    except json.JSONDecodeError:
        return done.stdout
    return {name: value for name, value in printed.items() if name != "header"} if "header" in printed else printed


def expect_refusal(member: Member, text: str) -> None:
    assert member.process.wait(WAIT_SECONDS) == 1 and text in member.output(), member.last_lines()
    member.end()


def state(member: Member) -> list[Any]:
    """Returns all that a client can see of a cluster with authentication."""
    lines = ["get --prefix /", "get --prefix / --rev=5", "user list", "user get app", "role get writer", "alarm list"]
    found = [ctl(member, f"--user=root:secret {line}") for line in [*lines, "member list"]]
    leases = ctl(member, "--user=root:secret lease list")["leases"]
    hashed = ctl(member, "--user=root:secret endpoint hashkv")[0]["HashKV"]
    ctl(member, "--user=app:changed get /app/1")
    ctl(member, "--user=app:changed get /other", must_succeed=False)
    return [*found, sorted(lease["id"] for lease in leases), hashed["compact_revision"], hashed["header"]["revision"]]


def everything_in_the_log(case: Case) -> None:
    """After a crash, fated has what etcd has after a restart. So does etcd after the way back, and fated again."""
    member = case.add("--backend-batch-interval=1h").start().wait_ready()
    lease = ctl(member, "lease grant 600")["ID"]
    for line in (
        *(f"put /app/{number} value" for number in range(5)),
        "compaction 3",
        f"put /app/leased value --lease={lease:x}",
        "user add root:secret",
        "user grant-role root root",
        "user add app:first",
        "role add writer",
        "role grant-permission writer --prefix readwrite /app/",
        "user grant-role app writer",
        f"member add spare --learner --peer-urls=http://127.0.0.1:{free_port()}",
        "auth enable",
    ):
        ctl(member, line)
    second = f"member add second --learner --peer-urls=http://127.0.0.1:{free_port()}"
    ctl(member, f"--user=root:secret {second}", must_succeed=False)
    load = Workload([member], 0)
    load.has_auth = True
    load.call("auth/user/changepw", {"name": "app", "password": "changed"}, seconds=WAIT_SECONDS)
    ctl(member, "--user=app:changed put /denied value", must_succeed=False)
    ctl(member, "--user=app:changed del /app/0")
    own = load.insist("maintenance/status", {})["header"]["member_id"]
    load.insist("maintenance/alarm", {"action": "ACTIVATE", "memberID": own, "alarm": "NOSPACE"})
    ctl(member, "--user=app:changed put /app/full value", must_succeed=False)
    member.end(signal.SIGKILL)
    data = pathlib.Path(member.settings["data-dir"])
    member.settings["data-dir"] = str(shutil.copytree(data, case.folder / "copy"))
    expected = state(case.start_etcd(member))
    member.settings["data-dir"] = str(data)
    assert (found := state(case.switch(member).wait_ready())) == expected, f"fated: {found}\netcd: {expected}"
    member.end()
    case.utl("to-etcd", case.folder / "back", "--data-dir", data)
    member.settings["data-dir"] = str(case.folder / "back")
    assert (found := state(case.start_etcd(member))) == expected, f"back: {found}\netcd: {expected}"
    assert (found := state(case.switch(member).wait_ready())) == expected, f"again: {found}\netcd: {expected}"


def several_segments(case: Case) -> None:
    """The entries that the store lacks span two segments, and have the largest size."""
    member = case.add("--backend-batch-interval=1h").start().wait_ready()
    load, value = Workload([member], 0), encode("x" * (1536 * 1024 - 100))
    for number in range(45):
        load.call("kv/put", {"key": encode(str(number)), "value": value}, seconds=WAIT_SECONDS)
    member.end(signal.SIGKILL)
    assert len(list(pathlib.Path(member.settings["data-dir"]).glob("member/wal/*.wal"))) == 2
    case.switch(member).wait_ready()
    last = load.insist("kv/range", {"key": encode("44")})["kvs"][0]
    assert (last["mod_revision"], last["value"]) == ("46", value)


def restored(case: Case) -> None:
    """A member that was restored from a snapshot of three has none of their members."""
    old = case.start_cluster()
    ctl(old[0], "put key saved")
    ctl(old[0], f"snapshot save {case.folder}/saved.db")
    member = case.add()
    tool = "/usr/bin/etcdctl" if case.version < "3.6" else CLIENTS / "etcd/etcdutl"
    done = run([tool, "snapshot", "restore", case.folder / "saved.db", *member.restore_flags()])
    assert done.returncode == 0, done.stderr
    ctl(member.start().wait_ready(), "put key later")
    case.switch(member).wait_ready()
    assert [one["name"] for one in ctl(member, "member list")["members"]] == [member.name]
    assert ctl(member, "get key")["kvs"][0]["value"] == encode("later")


def used_again(case: Case) -> None:
    """A running etcd is noticed, and so is one that has run after the takeover."""
    member = case.add().start().wait_ready()
    beside = case.add()
    beside.settings["data-dir"] = member.settings["data-dir"]
    expect_refusal(case.switch(beside), "etcd still runs")
    assert "runs" in case.utl("dry-run", f"--pid={member.process.pid}")
    case.switch(member).wait_ready()
    ctl(case.start_etcd(member), "put key etcd")
    expect_refusal(case.switch(member), "etcd has used this directory again")
    shutil.rmtree(pathlib.Path(member.settings["data-dir"], "fated"))
    assert ctl(member.start().wait_ready(), "get key")["count"] == 1


def minority_returns(case: Case) -> None:
    """A switched minority returns by a start of etcd. Later, one member survives alone."""
    first, second, third = case.start_cluster()
    case.switch(first)
    wait_for("the takeover to begin", lambda: "taking over from etcd" in first.output())
    Workload([second], 0).insist("kv/put", {"key": encode("key")})
    assert ctl(case.start_etcd(first), "get key")["count"] == 1
    expect_refusal(case.switch(first, "--force-new-cluster"), "serves; remove the flag")
    for member in (second, third):
        member.end(signal.SIGKILL)
    case.switch(first, "--force-new-cluster").wait_ready()
    assert len(ctl(first, "member list")["members"]) == 1
    assert ctl(first, "get key")["count"] == 1


def deposed_leader(case: Case) -> None:
    """A leader of etcd renews a lease after it has lost its majority, and the lease lasts as long as promised."""
    members = case.start_cluster("--election-timeout=5000")
    load = Workload(members, 0)
    statuses = [load.insist("maintenance/status", {}, member) for member in members]
    (leader,) = [one for one, it in zip(members, statuses, strict=True) if it["leader"] == it["header"]["member_id"]]
    load.members = [member for member in members if member is not leader]
    lease = load.grant(8)
    for member in load.members:
        case.switch(member, "--election-timeout=5000")
    with contextlib.suppress(Failed, KeyError):
        while True:
            sent = time.monotonic()
            load.deadlines[lease] = sent + int(load.call("lease/keepalive", {"ID": lease}, leader)["TTL"])
            time.sleep(0.05)
    wait_for("the end of the lease", lambda: load.call("lease/timetolive", {"ID": lease}).get("TTL") == "-1")
    assert time.monotonic() >= load.deadlines[lease], "the lease has ended early"


def damaged_member(case: Case) -> None:
    """A member with a damaged log is refused. With an empty directory, it copies the data of the others."""
    first, second, third = case.start_cluster()
    ctl(third, "put key value")
    third.end()
    (segment,) = pathlib.Path(third.settings["data-dir"]).glob("member/wal/*.wal")
    with segment.open("r+b") as file:
        file.seek(100)
        file.write(b"damage")
    expect_refusal(case.switch(third), "cannot read etcd's")
    assert [path.name for path in pathlib.Path(third.settings["data-dir"]).iterdir()] == ["member"]
    for member in [case.switch(member) for member in (first, second)]:
        member.wait_ready()
    shutil.rmtree(third.settings["data-dir"])
    assert ctl(third.start().wait_ready(), "get key")["count"] == 1


def v2_keys(case: Case) -> None:
    """Keys that etcd serves over its v2 API, up to 3.5, prevent the takeover."""
    member = case.add("--enable-v2").start().wait_ready()
    curl = ["curl", "--silent", "--fail", "--noproxy", "*", "-X", "PUT", f"{member.url}/v2/keys/key?value=1"]
    subprocess.run(curl, check=True, capture_output=True)
    expect_refusal(case.switch(member, "--enable-v2"), "keys of the v2 API")
    assert "v2 store are not converted" in case.switch(member).wait_ready().output()


CASES = [everything_in_the_log, several_segments, restored, used_again, minority_returns]
CASES += [deposed_leader, damaged_member, v2_keys]


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binaries", type=pathlib.Path, default=ROOT / "target/debug", help="folder with fated")
    parser.add_argument("--only", default="", help="only cases with this text in their name or version")
    options = parser.parse_args()
    passed = failed = 0
    for test, version in ((test, version) for test in CASES for version in ETCD):
        if options.only not in (name := f"{test.__name__} {version}") or (test is v2_keys and version >= "3.6"):
            continue
        case = Case(version, options.binaries.resolve(), pathlib.Path(tempfile.mkdtemp(prefix="fated-switch-")))
        try:
            test(case)
        except (AssertionError, Broken, Failed, subprocess.SubprocessError) as error:
            print(f"WRONG {name}: {error}\nfiles and logs are in {case.folder}", flush=True)
            failed += 1
            continue
        finally:
            for member in case.members:
                member.end(signal.SIGKILL)
        shutil.rmtree(case.folder)
        passed += 1
    print(f"{passed} passed, {failed} failed")
    return failed > 0 or not passed


if __name__ == "__main__":
    sys.exit(main())
