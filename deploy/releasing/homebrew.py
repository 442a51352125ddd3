"""Generates a Homebrew formula that installs the archives of a release."""

import re

from .common import DESCRIPTION, Platform, ReleaseError, sha256

PROCESSORS = {"aarch64": "arm", "x86_64": "intel"}
# Excludes the characters that have a meaning in a Ruby string.
URL = re.compile(r"https://[\w.~:/%+@=-]+", re.ASCII)
FORMULA = """\
class Fated < Formula
  desc "{description}"
  homepage "{homepage}"
  version "{version}"
  license "Apache-2.0"

{downloads}
  def install
    bin.install Dir["bin/*"]
    man1.install Dir["share/man/man1/*"]
    bash_completion.install Dir["share/bash-completion/completions/*"]
    fish_completion.install Dir["share/fish/vendor_completions.d/*"]
    zsh_completion.install Dir["share/zsh/site-functions/*"]
    doc.install Dir["share/doc/fated/*"]
  end

  service do
    run [opt_bin/"fated", "--data-dir", var/"fated"]
    keep_alive crashed: true
    error_log_path var/"log/fated.log"
  end

  test do
    assert_match "fated Version: #{{version}}", shell_output("#{{bin}}/fated --version")
    system bin/"fatedutl", "certificates"
    assert_path_exists testpath/"certificates/ca.crt"
  end
end
"""


def formula(version, folder, url):
    """Returns the formula for the archives in `folder`, which users download from below `url`."""
    if not URL.fullmatch(url):
        raise ReleaseError(f"invalid URL {url!r}; use the https address of the directory with the archives")
    url = url.rstrip("/")
    systems = []
    for system in ("macos", "linux"):
        lines = []
        for arch, processor in PROCESSORS.items():
            path = folder / f"fated-{version}-{Platform(system, arch)}.tar.gz"
            if not path.is_file():
                raise ReleaseError(f"{path} does not exist; the formula needs the archives of all platforms")
            lines += [f"on_{processor} do", f'  url "{url}/{path.name}"', f'  sha256 "{sha256(path)}"', "end"]
        systems.append(f"  on_{system} do\n" + "".join(f"    {line}\n" for line in lines) + "  end\n")
    return FORMULA.format(
        # Homebrew rejects a description that begins with an article.
        description=DESCRIPTION.removeprefix("A ").capitalize().replace("api", "API"),
        homepage=url.partition("/releases/")[0],
        version=version,
        downloads="\n".join(systems),
    )
