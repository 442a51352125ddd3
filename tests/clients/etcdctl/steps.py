"""Runs the commands of a case on both servers, and records their output."""

import concurrent.futures
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
import time

from etcdctl.cases import gateway
from etcdctl.normalization import LeaseIds, normalise
from etcdctl.registry import KV_FORMATS
from launcher import Broken, reap, spawn

STEP_LIMIT = 60  # seconds after which a command or a wait is ended and reported


class Output:
    def __init__(self, code, stdout, stderr):
        self.code, self.stdout, self.stderr = code, stdout, stderr


def decode(raw):
    return raw.decode("utf-8", errors="backslashreplace")


class Background:
    """A long-running etcdctl of one side. Threads collect its output."""

    def __init__(self, argv, env, cwd, stdin):
        self.child = spawn(argv, env=env, cwd=cwd, stdin=subprocess.PIPE if stdin else subprocess.DEVNULL,
                           stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        self.chunks = {"stdout": [], "stderr": []}
        self.threads = []
        for name in self.chunks:
            t = threading.Thread(target=self._collect, args=(name,), daemon=True)
            t.start()
            self.threads.append(t)

    def _collect(self, name):
        for line in getattr(self.child, name):
            self.chunks[name].append(line)

    def lines(self):
        return len(self.chunks["stdout"])

    def finish(self, sig, limit=STEP_LIMIT):
        code = reap(self.child, sig, limit) if sig else reap_waiting(self.child, limit)
        for t in self.threads:
            t.join(STEP_LIMIT)
        return Output(code, *(decode(b"".join(self.chunks[n])) for n in ("stdout", "stderr")))


def reasons(stderr):
    """Returns the part of the error output that must be equal for two clients: no log lines, and no usage text
    after an error except suggestions."""
    kept = []
    lines = iter(stderr.splitlines(keepends=True))
    for line in lines:
        if not line.startswith(('{"level":', "Warning: cannot reach", "Cause: ")):
            kept.append(line.replace('"fatedctl"', '"etcdctl"'))
        if line.startswith("Error: "):
            break
    if kept and kept[-1].startswith("Error: unknown command"):
        kept += [line.replace("'fatedctl", "'etcdctl") for line in lines]
    return "".join(kept)


def without_build(stdout):
    """Removes fated's own version, which fatedctl appends to the output of `endpoint status`."""
    stdout = re.sub(r'(?m), fated \S+ \(\S+\)$|,"Fated":\{[^}]*\}|^"Fated(?:Version|Commit)" : .*\n', "", stdout)
    if re.search(r"│ +BUILD +│\n", stdout):
        stdout = re.sub(r"(?m)[┬┼┴│][^┬┼┴│\n]*([┐┤┘│])$", r"\1", stdout)
    return stdout


def reap_waiting(child, limit):
    """Waits for the child to exit. After the limit, ends it and returns a code that shows this."""
    try:
        child.wait(limit)
    except subprocess.TimeoutExpired:
        reap(child, signal.SIGKILL)
        return "still running"
    return reap(child)


POOL = concurrent.futures.ThreadPoolExecutor(max_workers=2)


class Test:
    """The interface for cases: each method acts on both sides and writes both transcripts."""

    def __init__(self, runner, case, client, clusters):
        self.runner, self.case, self.client, self.clusters = runner, case, client, clusters
        self.transcripts = ([], [])
        self.leases = (LeaseIds(), LeaseIds())
        self.values = ({}, {})  # saved texts of each side, for {NAME} in arguments
        self.backgrounds = []
        self.dir = tempfile.mkdtemp(prefix="case-", dir=runner.workdir)
        self.R = 1  # revision of both stores when the case starts
        for values, cluster in zip(self.values, clusters):
            for n, m in enumerate(cluster.members):
                values[f"EP{n + 1}"] = m.client
                values[f"M{n + 1}"] = f"{m.id:x}"
                values[f"PEER{n + 1}"] = m.peer
            values["EPS"] = cluster.endpoints()

    # -- plumbing

    def both(self, work):
        """Runs work(side number) for both sides concurrently."""
        futures = [POOL.submit(work, n) for n in (0, 1)]
        return [f.result() for f in futures]

    def env(self):
        return {k: v for k, v in os.environ.items() if not k.startswith("ETCD")}

    def fill(self, side, text):
        return re.sub(r"\{(\w+)\}", lambda m: self.values[side].get(m[1], m[0]), text)

    def argv(self, side, args, ep):
        client = (self.client.path, self.runner.options.fatedctl or self.client.path)[side]
        connection = ["--dial-timeout=20s", "--endpoints", self.fill(side, ep or "{EP1}")]
        return [client, *connection] + [self.fill(side, a) for a in args]

    def write(self, side, title, text, sort=False, repeats=False, hide=()):
        for pattern in hide:
            text = re.sub(pattern, "<hidden>", text)
        text = normalise(text, self.clusters[side], self.leases[side], self.runner.workdir)
        text = text.replace(self.dir, "<dir>")
        lines = text.split("\n")
        if sort:
            lines = sort_streams(lines)
        if repeats:
            lines = [line for n, line in enumerate(lines) if n == 0 or line != lines[n - 1]]
        self.transcripts[side].append(title + "\n" + "\n".join(lines).rstrip("\n"))

    def report(self, out):
        parts = []
        stdout, stderr = out.stdout, out.stderr
        if self.runner.options.fatedctl:
            stdout, stderr = without_build(stdout), reasons(stderr)
        for mark, text in (("1", stdout), ("2", stderr)):
            if text:
                # The mark identifies the stream. A missing newline at the end must also be visible.
                parts.append(f"[{mark}]\n" + text + ("" if text.endswith("\n") else "<no newline>\n"))
        return "".join(parts) + f"exit {out.code}\n"

    def note(self, title, per_side):
        for side in (0, 1):
            self.write(side, f"# {title}", str(per_side[side]))

    def run(self, side, args, stdin="", ep=None, env=None):
        data = stdin if isinstance(stdin, bytes) else self.fill(side, stdin).encode()
        child = spawn(self.argv(side, args, ep), env={**self.env(), **(env or {})}, cwd=self.dir_of(side),
                      stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        try:
            stdout, stderr = child.communicate(data, timeout=STEP_LIMIT)
            code = child.returncode
        except subprocess.TimeoutExpired:
            child.kill()
            stdout, stderr = child.communicate()
            code = f"ended after {STEP_LIMIT} s"
        reap(child)
        return Output(code, decode(stdout), decode(stderr))

    def dir_of(self, side):
        path = os.path.join(self.dir, ("reference", "subject")[side])
        os.makedirs(path, exist_ok=True)
        return path

    # -- steps

    def ctl(self, *args, stdin="", ep=None, env=None, save=None, show_stdin=True, **options):
        """Runs a command on both sides. save={"NAME": regex} stores group 1 of stdout for later steps."""
        args = [str(a) for a in args]
        outs = self.both(lambda side: self.run(side, args, stdin, ep, env))
        title = "$ etcdctl " + " ".join(a if re.fullmatch(r"[^\s'\"\\$]+", a) else repr(a) for a in args)
        if self.runner.options.fatedctl and outs[0].stderr.startswith("panic: "):
            outs = [Output(0, "", "")] * 2  # a check in etcd's own client failed
        if ep:
            title += f" (endpoints {ep})"
        if stdin and show_stdin:
            title += f" < {stdin!r}"
        for side, out in enumerate(outs):
            for name, pattern in (save or {}).items():
                found = re.search(pattern, out.stdout)
                if not found:
                    self.write(side, title, self.report(out))
                    raise Broken(f"nothing matches {pattern!r}")
                self.values[side][name] = found[1]
            self.write(side, title, self.report(out), **options)
        return outs

    def each(self, formats, *args, **options):
        """Runs the command once for each output format. "hex:" before a format adds --hex."""
        for form in formats:
            extra = ["--hex"] if form.startswith("hex:") else []
            self.ctl(*args, "-w", form.removeprefix("hex:"), *extra, **options)

    def kv(self, *args, **options):
        self.each(KV_FORMATS, *args, **options)

    def grant(self, ttl, name="L1"):
        self.ctl("lease", "grant", ttl, save={name: r"lease ([0-9a-f]{16}) "})

    def txn(self, compares=(), success=(), failure=(), args=()):
        stdin = "".join("".join(line + "\n" for line in block) + "\n" for block in (compares, success, failure))
        self.ctl("txn", *args, stdin=stdin)

    def start(self, *args, stdin=False, ep=None, env=None):
        """Starts a command in the background on both sides. Waits until the server has confirmed a watch."""
        # A watch with a start revision receives the same events whenever it is registered.
        from_now = args[0] == "watch" and not stdin and not any(re.match(r"--rev=\d", str(a)) for a in args)
        responses = self.watch_responses(ep) if from_now else None
        args = [str(a) for a in args]
        bg = [Background(self.argv(s, args, ep), {**self.env(), **(env or {})}, self.dir_of(s), stdin)
              for s in (0, 1)]
        handle = Handle(self, "etcdctl " + " ".join(args), bg)
        self.backgrounds.append(handle)
        if responses:
            handle.wait_for_watch(responses, ep)
        return handle

    def watch_responses(self, ep=None):
        """Returns the number of watch responses that the member of each side has sent."""
        def count(side):
            metrics = gateway.curl(f"http://{self.fill(side, ep or '{EP1}')}/metrics", None)[2]
            pattern = r'(?m)^grpc_server_msg_sent_total\{.*"etcdserverpb.Watch".*\} (\S+)$'
            return sum(float(value) for value in re.findall(pattern, metrics))

        return self.both(count)

    def poll(self, args, want, limit=STEP_LIMIT, ep=None):
        """Repeats a command, without recording it, until its stdout matches on both sides."""
        def until(side):
            end = time.monotonic() + limit
            while True:
                out = self.run(side, args, ep=ep)
                if re.search(self.fill(side, want), out.stdout + out.stderr):
                    return True
                if time.monotonic() > end:
                    return False
                time.sleep(0.1)

        reached = self.both(until)
        if not reached[0]:
            raise Broken(f"the reference never showed {want} in {' '.join(args)}")
        if not reached[1]:
            self.note("waited for " + want + " in " + " ".join(args), ["seen" if r else "not seen" for r in reached])

    def until_versioned(self):
        """Waits until the reference reports its storage version, which it writes some seconds after the start."""
        version = self.runner.versions[0]
        if version < (3, 6):
            return
        end = time.monotonic() + STEP_LIMIT
        for member in self.clusters[0].members:
            while f'"storageVersion":"{version[0]}.{version[1]}.' not in gateway.curl(
                    f"http://{member.client}/v3/maintenance/status", "{}")[2]:
                if time.monotonic() > end:
                    raise Broken("the reference never told the version of its store")
                time.sleep(0.1)

    def sleep(self, seconds):
        time.sleep(seconds)

    def restart(self, names=None, sig=signal.SIGTERM):
        self.stop(names, sig)
        self.boot(names)

    def members(self, side, names):
        return [m for m in self.clusters[side].members if names is None or m.name in names]

    def stop(self, names=None, sig=signal.SIGTERM):
        self.both(lambda side: self.clusters[side].stop(self.members(side, names), sig))

    def boot(self, names=None):
        self.both(lambda side: self.clusters[side].start(self.members(side, names)))

    def revision(self, side):
        out = self.run(side, ["get", "revision-probe", "-w", "json"], ep="{EPS}")
        try:
            return json.loads(out.stdout)["header"]["revision"]
        except (ValueError, KeyError):
            return f"unknown: {out.stdout}{out.stderr}"

    def end_backgrounds(self):
        for handle in self.backgrounds:
            handle.discard()


def sort_streams(lines):
    """Sorts the lines of each stream. Marks and the exit code keep their position."""
    done, block = [], []
    for line in lines:
        if re.fullmatch(r"\[[12]\]|exit \S.*", line):
            done += sorted(block) + [line]
            block = []
        else:
            block.append(line)
    return done + block


class Handle:
    """A background command of both sides."""

    def __init__(self, test, title, sides):
        self.test, self.title, self.sides, self.over = test, title, sides, False

    def send(self, line):
        for side, bg in enumerate(self.sides):
            try:
                bg.child.stdin.write((self.test.fill(side, line) + "\n").encode())
                bg.child.stdin.flush()
            except BrokenPipeError:
                pass  # the transcript shows its exit code and output

    def watch(self, arguments):
        """Starts a watch in interactive mode and waits until the server has confirmed it."""
        responses = self.test.watch_responses()
        self.send(f"watch {arguments}")
        self.wait_for_watch(responses)

    def send_invalid(self, line):
        """Sends the first invalid line in interactive mode and waits for the error message."""
        self.send(line)
        self.until("error message", lambda: [bg.chunks["stderr"] for bg in self.sides])

    def wait_for_watch(self, responses, ep=None):
        self.until("watch response",
                   lambda: [now > before for now, before in zip(self.test.watch_responses(ep), responses)])

    def until(self, what, reached):
        """Waits until, on each side, the command has ended or its item of `reached()` is true."""
        end = time.monotonic() + STEP_LIMIT
        while not all(done or bg.child.poll() is not None for done, bg in zip(reached(), self.sides)):
            if time.monotonic() > end:
                raise Broken(f"{self.title}: no {what}; reference and subject: {reached()}")
            time.sleep(0.05)

    def wait(self, lines, limit=STEP_LIMIT):
        """Waits until both sides have printed this many lines."""
        end = time.monotonic() + limit
        while time.monotonic() < end and any(
                bg.lines() < lines and bg.child.poll() is None for bg in self.sides):
            time.sleep(0.02)
        if self.sides[0].lines() < lines:
            raise Broken(f"the case waits for {lines} lines of {self.title}, the reference printed {self.sides[0].lines()}")
        if self.sides[1].lines() < lines:
            self.test.transcripts[1].append(f"# waited for {lines} lines of {self.title}, got {self.sides[1].lines()}")
        return self

    def save(self, name, pattern):
        for side, bg in enumerate(self.sides):
            found = re.search(pattern, decode(b"".join(bg.chunks["stdout"])))
            if not found:
                raise Broken(f"{self.title}: nothing matches {pattern!r}")
            self.test.values[side][name] = found[1]

    def end(self, lines=0, sig=signal.SIGINT, grace=0.15, limit=STEP_LIMIT, **options):
        """Waits for the lines, and a little longer for unexpected ones. Then ends the command and records its
        output.

        With lines=None, waits only for the grace period, for output that is known to differ."""
        if lines is not None:
            self.wait(lines, limit)
        if sig:
            time.sleep(grace)
        else:
            for bg in self.sides:
                if bg.child.stdin:
                    bg.child.stdin.close()
        outs = self.test.both(lambda side: self.sides[side].finish(sig, limit))
        self.over = True
        if sig and lines is not None and self.sides[0].lines() > lines and not options.get("repeats"):
            raise Broken(f"the case waits for {lines} lines of {self.title}, the reference printed {self.sides[0].lines()}")
        for side, out in enumerate(outs):
            self.test.write(side, f"$ {self.title} (in the background)", self.test.report(out), **options)

    def discard(self):
        if not self.over:
            for bg in self.sides:
                bg.finish(signal.SIGKILL)
            self.over = True
