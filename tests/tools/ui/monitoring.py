#!/usr/bin/env python3
"""Tests deploy/monitoring with a running cluster: Prometheus reads three members under load.

- Prometheus accepts each expression of the dashboard and the alerts, and each selected series
  exists with the labels that filter and group it.
- Each panel shows data, and a raised alarm becomes an alert with a runbook.
- `promtool` checks the rules, and `alerts.yaml` tests when each alert fires.

The exit code is 1 if a check fails. The last line is `N passed, M failed`.
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TOOLS = pathlib.Path(os.environ.get("FATED_UI_DIR", ROOT / "target" / "ui"))
PYTHON = TOOLS / "venv" / "bin" / "python"
if PYTHON.exists() and pathlib.Path(sys.prefix).resolve() != (TOOLS / "venv").resolve():
    os.execv(PYTHON, [str(PYTHON), __file__, *sys.argv[1:]])
os.environ["FATED_CLIENTS_DIR"] = str(TOOLS)  # the next imports use the same environment
sys.path.insert(0, str(HERE.parents[1] / "clients"))

import metrics
from launcher import Process

MONITORING = ROOT / "deploy" / "monitoring"
RULES = MONITORING / "alerts.yaml"
JOB = "living"
# The row of the dashboard for series that etcd does not have.
OWN_ROW = "Only fated"
WORDS = {"by", "on", "and", "or", "unless", "group_right", "group_left", "offset", "without", "ignoring"}
SELECTOR = re.compile(r"([a-z_:][a-z0-9_:]*)\b\s*(\{[^}]*\})?(?!\s*\()")
GROUPS = re.compile(r"\b(?:by|on|without|ignoring)\s*\(([^)]*)\)")


class Prometheus:
    """A Prometheus server that reads the members every second."""

    def __init__(self, home, ports):
        self.address = f"127.0.0.1:{metrics.free_port()}"
        members = [
            {"targets": [f"127.0.0.1:{port}"], "labels": {"namespace": "default", "pod": str(port)}}
            for port in ports
        ]
        settings = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [{"job_name": JOB, "static_configs": members}],
        }
        (home / "prometheus.json").write_text(json.dumps(settings))  # JSON is valid YAML
        command = [
            "prometheus",
            f"--config.file={home / 'prometheus.json'}",
            f"--storage.tsdb.path={home / 'prometheus'}",
            f"--web.listen-address={self.address}",
        ]
        self.process = Process(home, "prometheus", command).start()

    def ask(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=10) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            raise ValueError(json.load(error)["error"]) from None

    def query(self, expression):
        return self.ask("query", query=expression)["result"]

    def is_reading(self, members):
        try:
            return len(self.query("etcd_server_has_leader == 1")) == members
        except (OSError, ValueError):
            return False  # the server is not listening or not ready yet


def panels():
    """Returns row, title and expressions of each panel, with the dashboard's variables replaced."""
    row = ""
    for panel in json.loads((MONITORING / "grafana.json").read_text())["panels"]:
        if panel["type"] == "row":
            row = panel["title"]
            continue
        expressions = [target["expr"] for target in panel["targets"]]
        for selector in re.findall(r"\{[^}]*\}", " ".join(expressions)):
            assert 'namespace="$namespace"' in selector, f"{selector} mixes namespaces"
        filled = {"$job": JOB, "$namespace": "default", "$instance": ".*", "$__rate_interval": "20s"}
        for name, value in filled.items():
            expressions = [expression.replace(name, value) for expression in expressions]
        yield row, panel["title"], expressions


def missing(prometheus, expression):
    """Returns the series and group labels of an expression that do not exist."""
    groups = {label.strip() for found in GROUPS.findall(expression) for label in found.split(",")}
    bare = re.sub(r"\[[^]]*\]", "", GROUPS.sub("", expression))
    chosen = []
    for name, labels in SELECTOR.findall(bare):
        if name in WORDS or "_" not in name or re.fullmatch(r"group_\w+", name):
            continue
        found = prometheus.query(f"{name}{labels}")
        if not found:
            yield f"{name}{labels}"
        chosen.append(set().union(*(series["metric"] for series in found)))
    assert chosen, f"no series was found in {expression}"
    for label in groups:
        if not any(label in labels for labels in chosen):
            yield f"the label {label}"


class Report:
    def __init__(self):
        self.passed, self.failed = 0, 0

    def tell(self, name, wrong):
        if wrong:
            self.failed += 1
            print(f"FAIL {name}: {wrong}", flush=True)
        else:
            self.passed += 1
            print(f"ok {name}", flush=True)


def check_panels(report, prometheus, is_etcd):
    for row, title, expressions in panels():
        if is_etcd and row == OWN_ROW:
            continue
        wrong = []
        for expression in expressions:
            try:
                wrong += missing(prometheus, expression)
                prometheus.query(expression)
            except ValueError as error:
                wrong.append(f"{expression}: {error}")
        # Panels of errors are empty without errors, so the load contains failing requests.
        if not wrong and not any(prometheus.query(expression) for expression in expressions):
            wrong.append("it is empty")
        if not wrong and title == "Alarms" and prometheus.query(expressions[0])[0]["value"][1] != "1":
            wrong.append("the alarm does not count once")
        report.tell(f"panel {title}", wrong)


def check_alerts(report, prometheus, is_etcd):
    rules = [rule for group in prometheus.ask("rules")["groups"] for rule in group["rules"]]
    for rule in rules:
        if is_etcd and "fated_" in rule["query"]:
            continue
        wrong = list(missing(prometheus, rule["query"]))
        if rule["health"] != "ok":
            wrong.append(rule.get("lastError", rule["health"]))
        runbook = rule["annotations"].get("runbook", "")
        if "Cause:" not in runbook or "Remedy" not in runbook:
            wrong.append("the runbook names no cause or no remedy")
        # A member exits with only its former log, and founds a cluster if its flags name no other member.
        if "empty" in runbook.partition("Remedy")[2] and not ("--wal-dir" in runbook and "--join" in runbook):
            wrong.append("the remedy empties a member, but omits --wal-dir or --join")
        report.tell(f"alert {rule['name']}", wrong)
    firing = {alert["labels"]["alertname"]: alert for alert in prometheus.ask("alerts")["alerts"]}
    raised = firing.get("FatedAlarmRaised", {"annotations": {"summary": "none"}})["annotations"]["summary"]
    report.tell("an alarm becomes an alert", [] if "CORRUPT for the member" in raised else raised)


def check_rules(report):
    """Checks the rules with promtool, and that every alert has a test."""
    for command in (["check", "rules", str(RULES)], ["test", "rules", str(HERE / "alerts.yaml")]):
        done = subprocess.run(["promtool", *command], capture_output=True, text=True, check=False)
        report.tell(f"promtool {command[0]} rules", done.returncode and done.stdout + done.stderr)
    names = re.findall(r"- alert: (\w+)", RULES.read_text())
    tested = re.findall(r'expr: ALERTS\{alertname="(\w+)"', (HERE / "alerts.yaml").read_text())
    report.tell("each alert has a test", set(names) ^ set(tested))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--subject", default=str(ROOT / "target" / "debug" / "fated"), help="fated, or an etcd")
    parser.add_argument("--etcdctl", default=str(ROOT / "target" / "debug" / "fatedctl"))
    parser.add_argument("--etcd", action="store_true", help="the subject is an etcd: it lacks the last row")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # lets the cleanup stop the members
    report = Report()
    check_rules(report)
    home = pathlib.Path(tempfile.mkdtemp(prefix="fated-monitoring-"))

    def check(cluster, _before, run):
        def gateway(path, body):
            url = f"http://127.0.0.1:{cluster.clients[0]}/v3/{path}"
            with contextlib.suppress(urllib.error.HTTPError):
                urllib.request.urlopen(url, json.dumps(body).encode(), timeout=10).close()

        prometheus = Prometheus(home, cluster.figures)
        try:
            metrics.wait(lambda: prometheus.is_reading(3), "Prometheus does not read the members")
            status = json.loads(run("endpoint", "status", "-w", "json"))[0]["Status"]
            body = {"action": "ACTIVATE", "memberID": status["header"]["member_id"], "alarm": "CORRUPT"}
            # Rates need some load between two readings.
            end = time.monotonic() + 12
            while time.monotonic() < end:
                run("put", "load", "x")
                run("get", "load")
                gateway("kv/range", {"key": "eA==", "revision": 1})  # fails, because the revision is compacted
            gateway("maintenance/alarm", body)
            raised = 'ALERTS{alertname="FatedAlarmRaised"}'
            metrics.wait(lambda: prometheus.query(raised), "no alert is raised")
            check_panels(report, prometheus, options.etcd)
            check_alerts(report, prometheus, options.etcd)
        finally:
            prometheus.process.end()

    try:
        metrics.run_cluster(options.subject, options.etcdctl, metrics.Failures(), check)
    finally:
        shutil.rmtree(home, ignore_errors=True)
    print(f"{report.passed} passed, {report.failed} failed")
    return 1 if report.failed else 0


if __name__ == "__main__":
    sys.exit(main())
