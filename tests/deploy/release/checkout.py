"""Git repositories with the working tree's files and a known history, in which `deploy/release` runs."""

import os
import pathlib
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[3]
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
sys.path += [str(ROOT / name) for name in ("deploy", "tests/deploy", "tests/docs")]
import page

EPOCH = 1_700_000_000
GIT_VARIABLES = {
    "GIT_CONFIG_GLOBAL": os.devnull,
    **{f"GIT_{role}_NAME": "Test" for role in ("AUTHOR", "COMMITTER")},
    **{f"GIT_{role}_EMAIL": "test@example.org" for role in ("AUTHOR", "COMMITTER")},
    **{f"GIT_{role}_DATE": f"{EPOCH} +0000" for role in ("AUTHOR", "COMMITTER")},
}
# Subjects of the commits after the first one, with their tags.
HISTORY = [
    ("api: add an old call", "v0.0.1"),
    ("ui: show <keys> as a tree", "v0.0.2-rc.1"),
    ("tests/ui: check the tree", None),
    ("Fix a typo", None),
    ("api: limit responses", None),
]


def run(*command, **options):
    """Runs a command that must succeed, and returns its standard output."""
    done = subprocess.run(command, check=False, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{' '.join(map(str, command))}\n{(done.stdout + done.stderr)[-4000:]}"
    return done.stdout


class Checkout:
    def __init__(self, folder):
        self.folder = folder

    @classmethod
    def create(cls, folder, prefixes=("",), files=None):
        """Commits the files of the working tree whose paths have one of the prefixes, and further `files`."""
        for name in page.tracked(ROOT):
            if name.startswith(prefixes):
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, folder / name, follow_symlinks=False)
        for name, text in (files or {}).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
        if not (folder / "Cargo.lock").exists():
            run("cargo", "generate-lockfile", cwd=folder)
        checkout = cls(folder)
        checkout.git("init")
        checkout.git("add", "--all")
        checkout.git("commit", "--message", "core: add the first version")
        for subject, tag in HISTORY:
            checkout.git("commit", "--allow-empty", "--message", subject)
            if tag:
                checkout.git("tag", tag)
        return checkout

    def git(self, *words):
        return run("git", *words, cwd=self.folder, env=os.environ | GIT_VARIABLES).strip()

    def clone(self, folder, *options):
        """Returns a clone whose files are readable only by their owner."""
        run("git", "clone", *options, self.folder.as_uri(), folder, umask=0o077)
        return Checkout(folder)

    def release(self, *words, umask=0o022, **variables):
        """Runs `deploy/release` and returns the finished process."""
        environment = os.environ | {"CARGO_TARGET_DIR": str(TARGET)} | variables
        command = [sys.executable, self.folder / "deploy/release", *words]
        return subprocess.run(
            command, check=False, capture_output=True, text=True, env=environment, umask=umask
        )

    def make(self, *words, **options):
        """Runs `deploy/release`, which must succeed. Returns its messages."""
        done = self.release(*words, **options)
        assert done.returncode == 0, done.stderr[-4000:]
        return done.stderr

    def rejects(self, message, *words, **variables):
        done = self.release(*words, **variables)
        is_clear = message in done.stderr and "Traceback" not in done.stderr
        assert done.returncode != 0 and is_clear, (
            f"{words}: expected {message!r}, got:\n{done.stderr[-2000:]}"
        )


def assert_identical(first, second):
    names = sorted(path.name for path in first.iterdir())
    assert names == sorted(path.name for path in second.iterdir())
    different = [name for name in names if (first / name).read_bytes() != (second / name).read_bytes()]
    assert not different, f"two releases of one commit differ in {different}"
