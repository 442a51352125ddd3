"""Damages the files of a data directory in the ways that disks, file systems and operators do."""

import dataclasses
import os
import shutil

# Kinds of damage with their weights.
KINDS = {
    "flipped bit": 5,
    "zeroed block": 3,
    "random bytes": 3,
    "misdirected write": 3,
    "lost write": 3,
    "truncated file": 2,
    "deleted file": 1,
    "older file": 1,
    "older directory": 1,
    "empty directory": 1,
}
NEED_OLDER_COPY = ("lost write", "older file", "older directory")
# Kinds of files with their weights.
TARGETS = {"store": 5, "log": 4, "other": 1}
PAGE, SECTOR = 4096, 512


@dataclasses.dataclass
class Damage:
    """A damage that was applied. `target` is a key of `TARGETS`, or `directory`."""

    target: str
    detail: str


def files(directory):
    return sorted(path for path in directory.rglob("*") if path.is_file())


def copy(directory):
    """Returns the content of each file."""
    return {path: path.read_bytes() for path in files(directory)}


def target_of(path):
    return "store" if path.name == "data.mdb" else "log" if path.suffix == ".wal" else "other"


def apply(kind, directory, older, rng):
    """Damages a directory. `older` is an earlier `copy` of it, for the kinds that need one."""
    if kind.endswith("directory"):
        # The rename removes all files at once, also under a running member.
        replaced, fresh = directory.with_suffix(".replaced"), directory.with_suffix(".fresh")
        fresh.mkdir(mode=0o700)
        for path, content in older.items():
            restored = fresh / path.relative_to(directory)
            restored.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            restored.write_bytes(content)
        directory.rename(replaced)
        fresh.rename(directory)
        shutil.rmtree(replaced)
        return Damage("directory", "")
    contents = copy(directory)
    if kind in NEED_OLDER_COPY:
        # A file that did not exist then was created full of zeros.
        older = {path: older.get(path, b"").ljust(len(content), b"\0") for path, content in contents.items()}
        contents = {path: content for path, content in contents.items() if content != older[path]}
    elif kind != "deleted file":
        contents = {path: content for path, content in contents.items() if content}
    path = choose_file(contents, rng)
    detail = damage_file(kind, path, contents[path], older.get(path), rng)
    return Damage(target_of(path), f"{path.relative_to(directory)} {detail}")


def choose_file(contents, rng):
    """Returns any file, but rarely a segment of the log that is still blank."""
    targets = sorted({target_of(path) for path in contents})
    (target,) = rng.choices(targets, [TARGETS[target] for target in targets])
    paths = [path for path in contents if target_of(path) == target]
    return rng.choices(paths, [9 if any(contents[path][:SECTOR]) else 1 for path in paths])[0]


def choose_offset(content, rng):
    """Returns any offset, but mostly one of a byte in use, and often one near the start or the end of those."""
    used = len(content.rstrip(b"\0"))
    if not used or rng.random() < 0.1:
        return rng.randrange(len(content))
    start, end = rng.choices([(0, used), (0, min(used, 2 * PAGE)), (max(0, used - PAGE), used)], [8, 1, 1])[0]
    candidates = [rng.randrange(start, end) for _ in range(20)]
    return next((at for at in candidates if content[at]), candidates[0])


def damage_file(kind, path, content, older, rng):
    """Damages one file in place, and returns a description."""
    if kind == "deleted file":
        path.unlink()
        return ""
    at, size = choose_offset(content, rng), rng.choice([SECTOR, PAGE, PAGE, 4 * PAGE])
    if kind == "truncated file":
        length = rng.choice([0, at, at - at % PAGE])
        os.truncate(path, length)
        return f"to {length} bytes"
    if kind == "flipped bit":
        data = bytes([content[at] ^ 1 << rng.randrange(8)])
    elif kind == "random bytes":
        data = rng.randbytes(rng.choice([2, 8, 64, size]))
    elif kind == "zeroed block":
        at, data = at - at % size, bytes(size)
    elif kind == "misdirected write":
        source = choose_offset(content, rng) // size * size
        at, data = at - at % size, content[source : source + size]
    elif kind == "lost write":
        at = rng.choice([at for at in range(0, len(content), size) if content[at : at + size] != older[at : at + size]])
        data = older[at : at + size]
    else:
        at, data = 0, older
    data = data[: len(content) - at]
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)
    return f"{len(data)} bytes at {at}"
