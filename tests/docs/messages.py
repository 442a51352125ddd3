#!/usr/bin/env python3
"""Checks that the programs contain each message that `docs/troubleshooting.md` quotes.

A message is the first cell of a row in a table whose first column is `message`. `...` in it stands for a part that
varies. Tests and comments do not count as source. The exit code is 1 if a message is missing.
"""

import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
PAGE = ROOT / "docs/troubleshooting.md"
# This file lists the errors of the API without their common prefix.
API_ERRORS, API_PREFIX = ROOT / "src/core/kernel/error.rs", "etcdserver: "


def code_of(path):
    """Returns a file without its tests and comments, with each continued string on one line."""
    text = re.split(r"#\[cfg\(test\)\]\nmod \w+ \{", path.read_text())[0]
    return re.sub(r"\\\n\s*", "", re.sub(r"^\s*//.*", "", text, flags=re.MULTILINE))


def messages():
    for table in re.findall(r"^\| message \|.*\n.*\n((?:\|.*\n)+)", PAGE.read_text(), re.MULTILINE):
        for row in table.splitlines():
            yield row.split("|")[1].strip().strip("`")


def exists(message, code):
    if message.startswith(API_PREFIX):
        return f'"{message.removeprefix(API_PREFIX)}"' in code_of(API_ERRORS)
    return re.search(".*".join(map(re.escape, message.split("..."))), code) is not None


def main():
    files = [path for path in (ROOT / "src").rglob("*.rs") if "tests" not in str(path.relative_to(ROOT))]
    code = "\n".join(map(code_of, files))
    quoted = list(messages())
    missing = [message for message in quoted if not exists(message, code)]
    for message in missing:
        print(f"WRONG {PAGE.name} quotes a message that the source does not have: {message}")
    print(f"{len(quoted)} messages checked, {len(missing)} missing")
    return bool(missing) or not quoted


if __name__ == "__main__":
    sys.exit(main())
