"""The version and the commit of a release, and the notes on its changes."""

import collections
import dataclasses
import datetime
import re

from .common import ROOT, ReleaseError, run

NUMBER = r"(?:0|[1-9][0-9]*)"
# The subset of semantic versions that is valid in an image tag and keeps its order as a Debian version.
VERSION = re.compile(rf"{NUMBER}\.{NUMBER}\.{NUMBER}(?:-(?:alpha|beta|rc)\.{NUMBER})?")
# Areas of commit subjects that do not change the programs, the packages or the manual.
INTERNAL_AREAS = {"bench", "build", "ci", "differ", "fuzz", "names", "sim", "style", "tests", "tidy", "wip"}
# GitHub rejects notes of more than 125,000 characters.
NOTES_CHARS_MAX = 100_000


def git(*words):
    return run("git", "-C", ROOT, *words).rstrip("\n")


@dataclasses.dataclass(frozen=True)
class Source:
    """The commit that is released, with its time in seconds since 1970."""

    version: str
    commit: str
    epoch: int

    @classmethod
    def read(cls, version):
        """Returns the checked-out commit. Rejects an invalid version and uncommitted changes."""
        if not VERSION.fullmatch(version):
            raise ReleaseError(
                f"invalid version {version!r}; use MAJOR.MINOR.PATCH without a leading v, "
                "optionally followed by -alpha.N, -beta.N or -rc.N"
            )
        if not (ROOT / ".git").exists():
            raise ReleaseError(f"{ROOT} is not a Git checkout; make the release in a clone")
        if changes := git("status", "--porcelain", "--untracked-files=normal"):
            raise ReleaseError(f"the checkout has uncommitted changes; commit or remove them:\n{changes}")
        if git("rev-parse", "--is-shallow-repository") == "true":
            raise ReleaseError(
                "the notes need the history, but the clone is shallow; run: git fetch --unshallow"
            )
        commit = git("rev-parse", "HEAD")
        if git("tag", "--list", f"v{version}") and git("rev-parse", f"v{version}^{{commit}}") != commit:
            raise ReleaseError(f"the tag v{version} names another commit; check it out or use a new version")
        return cls(version, commit, int(git("log", "-1", "--no-show-signature", "--format=%ct")))

    @property
    def short_commit(self):
        """Returns a prefix of fixed length. Git's own abbreviation depends on the objects in the clone."""
        return self.commit[:12]

    @property
    def timestamp(self):
        return datetime.datetime.fromtimestamp(self.epoch, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    def previous_tag(self):
        """Returns the tag of the highest earlier version, or None. Final releases skip pre-releases."""
        versions = [tag[1:] for tag in git("tag", "--list", "v*", "--merged", "HEAD").split()]
        earlier = [
            version
            for version in versions
            if VERSION.fullmatch(version)
            and precedence(version) < precedence(self.version)
            and ("-" in self.version or "-" not in version)
        ]
        return f"v{max(earlier, key=precedence)}" if earlier else None

    def notes(self):
        """Returns the commit subjects since the previous tag as Markdown, grouped by area."""
        previous = self.previous_tag()
        commits = f"{previous}..HEAD" if previous else "HEAD"
        subjects = git("log", "--no-merges", "--no-show-signature", "--reverse", "--format=%s", commits)
        areas, internal = collections.defaultdict(list), 0
        for subject in subjects.splitlines():
            match = re.fullmatch(r"([\w./-]+): (.+)", subject)
            area, text = match.groups() if match else ("other", subject)
            if area.partition("/")[0] in INTERNAL_AREAS:
                internal += 1
            else:
                areas[area].append(re.sub(r"([\\<*_\[@#])", r"\\\1", text) if "`" not in text else text)
        notes = f"# fated {self.version}\n\nCommit {self.short_commit} of {self.timestamp[:10]}. "
        notes += f"Changes since {previous}:\n" if previous else "This is the first release.\n"
        omitted = 0
        for area, texts in sorted(areas.items()):
            section = f"\n## {area}\n\n" + "".join(f"- {text}\n" for text in texts)
            if len(notes) + len(section) <= NOTES_CHARS_MAX:
                notes += section
            else:
                omitted += len(texts)
        if internal:
            notes += f"\nCommits that change only tests and development tools: {internal}.\n"
        if omitted:
            notes += f"\nCommits omitted for length: {omitted}. `git log {commits}` lists them.\n"
        return notes


def precedence(version):
    """Returns a key that sorts versions. A pre-release precedes its final release."""
    numbers, _, suffix = version.partition("-")
    kind, _, count = suffix.partition(".")
    return (*map(int, numbers.split(".")), not suffix, kind, int(count or 0))
