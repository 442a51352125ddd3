"""Lists the system calls of a program on its files, and makes one of them fail. Both use strace."""

import collections
import dataclasses
import re

# Calls that change a file or a directory. An open counts if it may create its file.
WRITES = re.compile(r"p?write|rename|unlink|rmdir|mkdir|link|symlink|ftruncate|fallocate|copy_file_range|f(data)?sync")
# Calls that no disk makes fail. The C library reports a failed `newfstatat` as a failure of the open before it.
IGNORED = {"execve", "close", "fcntl", "lseek", "mmap", "fadvise64", "ioctl", "newfstatat"}
# Number of repetitions of a call on one file that are all tried. Of further ones, only the last is.
REPETITIONS = 12
# Kinds of fault, with the action of strace for the call with a given number.
ACTIONS = {
    "error": "error=EIO:when={}",
    "full": "error=ENOSPC:when={}+",
    "kill": "signal=KILL:when={}",
    "unreadable": "error=EIO",
}


def tracer(trace, *options):
    """Returns the start of a command. The traced program keeps the id of the process."""
    return ["strace", "--daemonize", "--follow-forks", "--quiet=all", "-y", "-s0", f"--output={trace}", *options]


@dataclasses.dataclass(frozen=True, order=True)
class Fault:
    """A fault of the call with this number among those of one thread on one path."""

    path: str
    call: str
    number: int
    kind: str

    def wrapper(self, trace):
        action = ACTIONS[self.kind].format(self.number)
        options = [f"--trace-path={self.path}", f"--trace={self.call}", f"--inject={self.call}:{action}"]
        # The filter avoids a stop at each of the 65,536 calls before a restart, but strace then sends no signal.
        return tracer(trace, *options, *([] if self.kind == "kill" else ["--seccomp-bpf"]))

    def is_failed_sync(self):
        return self.kind == "error" and self.call in ("fsync", "fdatasync")

    def is_in(self, trace):
        """Returns true if the traced run has reached the fault."""
        return re.search(r"\(INJECTED\)| = \?$", trace.read_text(), re.MULTILINE) is not None


def faults(trace, disk):
    """Returns the faults for the calls on paths below `disk` in the trace of a run."""
    pattern = re.compile(rf'(\d+) +(\w+)\(.*?["<]({re.escape(str(disk))}[^">]*)(.*)')
    counts, last, found = collections.Counter(), {}, set()
    for match in filter(None, map(pattern.match, trace.read_text().splitlines())):
        thread, call, path, rest = match.groups()
        if call in IGNORED:
            continue
        counts[thread, call, path] += 1
        number = counts[thread, call, path]
        kinds = ["error"]
        if WRITES.match(call) or "O_CREAT" in rest:
            kinds += ["kill"] if re.match("unlink|rmdir", call) else ["kill", "full"]
        last[thread, call, path] = {Fault(path, call, number, kind) for kind in kinds}
        if number <= REPETITIONS:
            found |= last[thread, call, path]
        found.add(Fault(path, "%file", 1, "unreadable"))
    return sorted(found.union(*last.values()))
