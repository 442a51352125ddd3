"""Downloads Debian packages of any suite and architecture, without root and without installing them.

APT verifies their signatures. It uses the machine's mirror, with package lists of its own.
"""

import dataclasses
import email
import io
import os
import pathlib
import tarfile
import tempfile

from .common import ReleaseError, install_once, log, run

KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


@dataclasses.dataclass(frozen=True)
class Package:
    """A downloaded package and the text of its control file."""

    path: pathlib.Path
    control: str

    def field(self, name):
        return email.message_from_string(self.control)[name]

    def open(self):
        """Returns the files of the package."""
        return tarfile.open(fileobj=io.BytesIO(run("dpkg-deb", "--fsys-tarfile", self.path, encoding=None)))


def mirror(suite):
    """Returns the address of the Debian archive that contains a suite."""
    suffix = "-security" if suite.endswith("-security") else ""
    if address := os.environ.get("DEBIAN_MIRROR"):
        return address.rstrip("/") + suffix
    addresses = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)").split()
    for address in addresses:
        if address.endswith(f"/debian{suffix}/"):
            return address
    raise ReleaseError(f"APT has no source for Debian's {suite}; set DEBIAN_MIRROR to the URL of a mirror")


def download(folder, suites, platform, names):
    """Returns the newest packages of the suites. Later calls with the same directory return the same files."""

    def install(folder):
        log(f"downloading packages of Debian {suites[0]} for {platform.debian}")
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            state = pathlib.Path(scratch)
            (state / "lists/partial").mkdir(parents=True)
            (state / "status").touch()
            lines = [
                f"deb [signed-by={KEYRING} target=Packages] {mirror(one)} {one} main\n" for one in suites
            ]
            (state / "sources.list").write_text("".join(lines))
            settings = {
                "Dir::Etc::SourceList": state / "sources.list",
                "Dir::Etc::SourceParts": "-",
                "Dir::Etc::Preferences": "-",
                "Dir::Etc::PreferencesParts": "-",
                "Dir::State::Lists": state / "lists",
                "Dir::State::Status": state / "status",
                "Dir::Cache": state,
                "APT::Architecture": platform.debian,
                "APT::Architectures": platform.debian,
                "APT::Sandbox::User": "root",
                "Acquire::GzipIndexes": "false",
                "Acquire::Retries": "3",
            }
            apt = ["apt-get", "--quiet", *(f"--option={name}={value}" for name, value in settings.items())]
            run(*apt, "update", "--error-on=any")
            run(*apt, "download", *names, cwd=folder)

    if any(not list(folder.glob(f"{name}_*.deb")) for name in names):
        (folder / ".complete").unlink(missing_ok=True)
    install_once(folder, install)
    paths = [next(folder.glob(f"{name}_*.deb")) for name in names]
    return [Package(path, run("dpkg-deb", "--field", path)) for path in paths]
