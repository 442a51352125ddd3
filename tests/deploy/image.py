"""Builds a Dockerfile without a container engine, with the instructions that `deploy/Dockerfile`
needs.

A stage that compiles is not executed: it uses the given binaries. `RUN` steps of later stages run
in a temporary copy of this machine's root. The last stage starts with the Debian packages that its
base image consists of. The result is a directory with `rootfs` and `image.json`.
"""

import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import tempfile

PROGRAMS = ("fated", "fatedctl", "fatedutl")
# Relevant content of the base images.
BASES = {
    "gcr.io/distroless/cc-debian12:nonroot": {
        "packages": ["base-files", "netbase", "ca-certificates", "libc6", "libgcc-s1"],
        "users": {
            "root": (0, "/root"),
            "nobody": (65534, "/nonexistent"),
            "nonroot": (65532, "/nonexistent"),
        },
        "user": "65532",
        "workdir": "/",
    }
}
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Wrong(RuntimeError):
    """An error that the author of the file or the caller can correct."""


def run(*command, **options):
    """Runs a command. If it fails, raises an error with its output."""
    done = subprocess.run(
        [str(word) for word in command],
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        **options,
    )
    if done.returncode != 0:
        raise Wrong(f"{shlex.join(map(str, command))}: exit code {done.returncode}\n{done.stdout.strip()}")
    return done.stdout


def instructions(text):
    """Yields the instructions of a Dockerfile as keyword and arguments."""
    text = "\n".join(line for line in text.splitlines() if not line.lstrip().startswith("#"))
    for line in text.replace("\\\n", " ").splitlines():
        if line.strip():
            word, _, rest = line.strip().partition(" ")
            yield word.upper(), rest.strip()


def stages(path):
    """Returns the stages of a Dockerfile: name, base and instructions of each."""
    found = []
    for word, rest in instructions(path.read_text()):
        if word == "FROM":
            words = [part for part in rest.split() if not part.startswith("--")]
            name = words[2] if len(words) == 3 else str(len(found))
            found.append((name, words[0], []))
        elif found:
            found[-1][2].append((word, rest))
    return found


def words_or_shell(text):
    """Returns the words of a command in JSON form, or wraps other text in a shell command."""
    return json.loads(text) if text.startswith("[") else ["/bin/sh", "-c", text]


def fetch(dockerfile, cache):
    """Downloads the packages of the last stage's base image, unless they exist."""
    base = stages(dockerfile)[-1][1]
    if base not in BASES:
        raise Wrong(f"the base {base} is not known here; add what it is made of to BASES")
    cache.mkdir(parents=True, exist_ok=True)
    missing = [name for name in BASES[base]["packages"] if not list(cache.glob(f"{name}_*.deb"))]
    if missing:
        download = ["apt-get", "download", "-q", "-o", "APT::Sandbox::User=root", *missing]
        try:
            run(*download, cwd=cache)
        except Wrong:
            # The package lists may be missing or outdated.
            run("apt-get", "update", "-q")
            run(*download, cwd=cache)


def pull(base, rootfs, cache):
    """Unpacks the packages of a base image, and creates its users."""
    about = BASES[base]
    for name in about["packages"]:
        run("dpkg-deb", "--extract", next(cache.glob(f"{name}_*.deb")), rootfs)
    for folder in ("usr/share/doc", "usr/share/man"):
        shutil.rmtree(rootfs / folder, ignore_errors=True)
    users = about["users"].items()
    passwd = "".join(f"{name}:x:{id}:{id}:{name}:{home}:/sbin/nologin\n" for name, (id, home) in users)
    (rootfs / "etc/passwd").write_text(passwd)
    (rootfs / "etc/group").write_text("".join(f"{name}:x:{id}:\n" for name, (id, _) in users))
    # The containers have no name server, so `dns` would report each unknown name as an outage.
    (rootfs / "etc/nsswitch.conf").write_text("hosts: files\n")
    for name, (id, home) in users:
        if home != "/nonexistent":
            make_folder(rootfs, home, id, id)
    return {"User": about["user"], "WorkingDir": about["workdir"], "Env": {"PATH": PATH}}


def make_folder(rootfs, path, uid=0, gid=0):
    """Creates a directory and its parents. Existing ones keep their owner."""
    folder = rootfs
    for part in pathlib.PurePosixPath(path).parts[1:]:
        folder /= part
        if not folder.is_dir():
            folder.mkdir()
            os.chown(folder, uid, gid)
    return folder


def copy(source, rootfs, target, owner):
    """Executes `COPY` for the content of a directory. `deploy/Dockerfile` uses no other form."""
    uid, gid = (int(id) for id in owner.split(":"))
    folder = make_folder(rootfs, target, uid, gid)
    if not source.is_dir() or not target.endswith("/"):
        raise Wrong(f"COPY to {target}: only whole folders are copied here, to a path with a / at its end")
    for path in source.iterdir():
        run("cp", "--archive", path, folder / path.name)
        os.chown(folder / path.name, uid, gid, follow_symlinks=False)


def carry_out(command, upper):
    """Executes a `RUN` step in a copy of this machine's root. Its changes are written to
    `upper`."""
    with tempfile.TemporaryDirectory(dir=upper.parent) as scratch:
        script = (
            'set -e; cd "$0"; mkdir root work; mount -t overlay overlay -o '
            '"lowerdir=/,upperdir=$1,workdir=work" root; for own in /proc /dev; do mount --rbind $own root$own; done; '
            'exec chroot root "${@:2}"'
        )
        run("unshare", "--mount", "bash", "-c", script, scratch, upper, *words_or_shell(command))


def build(dockerfile, binaries, out, cache):
    """Builds the image of the last stage, unless it is up to date."""
    made_of = [dockerfile, pathlib.Path(__file__), *(binaries / program for program in PROGRAMS)]
    for path in made_of:
        if not path.is_file():
            raise Wrong(f"there is no {path}; build the binaries, or name their folder with --binaries")
    made_of = [[str(path), path.stat().st_mtime_ns, path.stat().st_size] for path in made_of]
    about = out / "image.json"
    if about.exists() and json.loads(about.read_text()).get("MadeOf") == made_of:
        return
    fetch(dockerfile, cache)
    shutil.rmtree(out, ignore_errors=True)
    rootfs = out / "rootfs"
    rootfs.mkdir(parents=True)
    found = stages(dockerfile)
    results = {}
    for name, base, steps in found[:-1]:
        upper = out / "stages" / name
        upper.mkdir(parents=True)
        if any(word == "RUN" and "cargo build" in rest for word, rest in steps):
            (upper / "out/bin").mkdir(parents=True)
            for program in PROGRAMS:
                strip(binaries / program, upper / "out/bin" / program, out.parent)
        elif base in results:
            run("cp", "--archive", "--link", f"{results[base]}/.", upper)
            for word, rest in steps:
                if word != "RUN":
                    raise Wrong(f"{word} in stage {name}: only RUN is carried out there")
                carry_out(rest, upper)
        else:
            raise Wrong(f"stage {name} compiles nothing, and comes of no stage before it")
        results[name] = upper
    _, base, steps = found[-1]
    config = pull(base, rootfs, cache)
    for word, rest in steps:
        last_stage_step(word, rest, config, rootfs, results)
    shutil.rmtree(out / "stages")
    about.write_text(json.dumps(config | {"MadeOf": made_of}, indent=2))


def strip(source, target, cache):
    """Copies a binary without debug information. The result is cached, because this is slow."""
    about = source.stat()
    kept = cache / f"stripped-{source.name}-{about.st_mtime_ns}-{about.st_size}"
    if not kept.exists():
        for old in cache.glob(f"stripped-{source.name}-*"):
            old.unlink()
        run("strip", "-o", kept, source)
    shutil.copy(kept, target)


def last_stage_step(word, rest, config, rootfs, results):
    """Executes an instruction of the last stage, which becomes the image."""
    match word:
        case "COPY":
            flags = dict(re.findall(r"--(\w+)=(\S+)", rest))
            source, target = [part for part in rest.split() if not part.startswith("--")]
            copy(results[flags["from"]] / source.strip("/"), rootfs, target, flags.get("chown", "0:0"))
        case "USER":
            config["User"] = rest
        case "WORKDIR":
            config["WorkingDir"] = rest
            make_folder(rootfs, rest)
        case "CMD" | "ENTRYPOINT":
            config[word] = words_or_shell(rest)
        case "HEALTHCHECK":
            flags, _, command = rest.partition("CMD")
            config["Healthcheck"] = dict(re.findall(r"--([\w-]+)=(\S+)", flags))
            config["Healthcheck"]["test"] = ["CMD", *words_or_shell(command.strip())]
        case "ENV":
            config["Env"] |= dict(part.split("=", 1) for part in shlex.split(rest))
        case "LABEL" | "EXPOSE":
            pass
        case _:
            raise Wrong(f"{word} is not known in the last stage")
