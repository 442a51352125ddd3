"""Compiles the programs with compilers of fixed versions, which are installed in the target directory.

On Linux, Zig compiles the C code and links against the symbols of an old glibc, for both architectures.
The binaries depend neither on the paths of the checkout and the tools, nor on compiler settings in the
caller's environment.
"""

import os
import shlex
import shutil
import sys

from .common import (
    CARGO_HOME,
    ROOT,
    TARGET,
    TOOLS,
    ReleaseError,
    install_once,
    log,
    run,
)

RUST = "1.100.1"
ZIG = "0.17.1"
ZIGBUILD = "0.25.1"
# The version in Debian 11.
GLIBC = "2.31"
# Prefixes of variables that change the generated code.
IGNORED_VARIABLES = (
    "AR_", "AWS_LC_", "CARGO_BUILD_RUST", "CARGO_BUILD_TARGET", "CARGO_ENCODED_", "CARGO_PROFILE_",
    "CARGO_TARGET_", "CARGO_ZIGBUILD_", "CC_", "CFLAGS", "CPATH", "CPPFLAGS", "CXX", "C_INCLUDE_PATH", "FATED_",
    "LDFLAGS", "LIBRARY_PATH", "RUSTC", "RUSTFLAGS", "TARGET_", "ZIG_",
)  # fmt: skip


def install_rust(host, platform):
    """Returns the directory with a `cargo` and a `rustc` for a platform. Leaves the user's toolchains alone."""
    if not shutil.which("rustup"):
        raise ReleaseError(f"cannot install Rust {RUST}: rustup is missing; install it")
    home = TOOLS / "rustup"
    folder = home / f"toolchains/{RUST}-{host.triple}"
    if not (folder / "lib/rustlib" / platform.triple).exists():
        log(f"installing Rust {RUST} for {platform.triple} with rustup")
        options = ["--no-self-update", "--profile", "minimal", "--target", platform.triple]
        run("rustup", "toolchain", "install", folder.name, *options, env=os.environ | {"RUSTUP_HOME": home})
    return folder / "bin"


def install_zig():
    def install(folder):
        log(f"installing Zig {ZIG} and cargo-zigbuild {ZIGBUILD} from PyPI")
        options = ["--quiet", "--no-deps", "--no-compile", "--only-binary", ":all:", "--target", folder]
        run(
            sys.executable, "-m", "pip", "install", *options, f"ziglang=={ZIG}", f"cargo-zigbuild=={ZIGBUILD}"
        )

    return install_once(TOOLS / f"zig-{ZIG}-{ZIGBUILD}", install)


def path_mappings():
    """Returns local directories and their names in the binaries. Compilers apply the last match."""
    mappings = {ROOT: "/fated", CARGO_HOME: "/cargo", TARGET: "/target"}
    return sorted(mappings.items(), key=lambda mapping: len(mapping[0].parts))


def build(source, host, platform):
    """Compiles the programs and returns their directory. Cargo reuses the results of earlier calls."""
    rust = install_rust(host, platform)
    mappings = path_mappings()
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(IGNORED_VARIABLES) and name not in ("AR", "CC")
    }
    environment |= {
        "PATH": f"{rust}{os.pathsep}{os.environ['PATH']}",
        "CARGO": rust / "cargo",
        "RUSTC": rust / "rustc",
        "CARGO_TARGET_DIR": TARGET,
        "CARGO_INCREMENTAL": "0",
        "CARGO_PROFILE_DIST_DEBUG": "false",
        "CARGO_PROFILE_DIST_STRIP": "symbols",
        "CARGO_ENCODED_RUSTFLAGS": "\x1f".join(f"--remap-path-prefix={old}={new}" for old, new in mappings),
        "FATED_VERSION": source.version,
        "FATED_COMMIT": source.short_commit,
        # C code may contain `__DATE__`, and Cargo does not recompile it for a new commit. With the time of the
        # commit, a reused target directory would give other binaries than an empty one.
        "SOURCE_DATE_EPOCH": "0",
        "CC_SHELL_ESCAPED_FLAGS": "1",
    }
    c_flags = [f"-ffile-prefix-map={old}={new}" for old, new in mappings]
    if platform.system == "linux":
        zig = install_zig()
        command = [zig / "bin/cargo-zigbuild", "zigbuild", "--target", f"{platform.triple}.{GLIBC}"]
        # Unlike other C compilers, Zig removes assertions from optimized code and instruments unoptimized code.
        c_flags += ["-UNDEBUG", "-fno-sanitize=undefined"]
        environment |= {
            "PATH": f"{zig / 'ziglang'}{os.pathsep}{environment['PATH']}",
            # Without this, cargo-zigbuild prefers any `ziglang` that the default Python can import.
            "CARGO_ZIGBUILD_PYTHON_PATH": "false",
            "CARGO_ZIGBUILD_ZIG_PATH": zig / "ziglang/zig",
            "CARGO_ZIGBUILD_CACHE_DIR": zig / "wrappers",
            "ZIG_GLOBAL_CACHE_DIR": zig / "cache",
            "ZIG_LOCAL_CACHE_DIR": zig / "cache",
        }
    else:
        command = [rust / "cargo", "build", "--target", platform.triple]
        environment |= {"MACOSX_DEPLOYMENT_TARGET": "11.0", "ZERO_AR_DATE": "1"}
    environment[f"CFLAGS_{platform.triple.replace('-', '_')}"] = shlex.join(c_flags)
    log(f"compiling for {platform}")
    command += ["--locked", "--profile", "dist", "--bins"]
    run(*command, cwd=ROOT, env=environment, capture_output=False, stdout=sys.stderr)
    return TARGET / platform.triple / "dist"
