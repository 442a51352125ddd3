"""Writes tar files whose bytes depend only on their entries and on the time of the commit."""

import dataclasses
import gzip
import hashlib
import io
import pathlib
import tarfile


@dataclasses.dataclass(frozen=True)
class Entry:
    """A file with `content` as bytes or as a path, a symbolic link to `link`, or otherwise a directory."""

    content: bytes | pathlib.Path | None = None
    link: str | None = None
    mode: int | None = None
    owner: int = 0


class HashingWriter:
    """Computes the SHA-256 of the bytes that it passes on."""

    def __init__(self, file):
        self.file, self.hash, self.size = file, hashlib.sha256(), 0

    def write(self, data):
        self.hash.update(data)
        self.size += len(data)
        return self.file.write(data)

    def tell(self):
        return self.size


def write_tar(file, entries, epoch):
    """Writes entries in the order of their names, and adds missing parent directories."""
    parents = {str(parent) for name in entries for parent in pathlib.PurePosixPath(name).parents[:-1]}
    entries = dict.fromkeys(parents, Entry()) | entries
    with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT, copybufsize=1 << 20) as tar:
        for name, entry in sorted(entries.items()):
            info = tarfile.TarInfo(name)
            info.mtime, info.uid, info.gid = epoch, entry.owner, entry.owner
            if entry.link is not None:
                info.type, info.linkname, info.mode = tarfile.SYMTYPE, entry.link, 0o777
                tar.addfile(info)
            elif entry.content is None:
                info.type, info.mode = tarfile.DIRTYPE, entry.mode or 0o755
                tar.addfile(info)
            else:
                is_path = isinstance(entry.content, pathlib.Path)
                info.size = entry.content.stat().st_size if is_path else len(entry.content)
                info.mode = entry.mode or 0o644
                with entry.content.open("rb") if is_path else io.BytesIO(entry.content) as content:
                    tar.addfile(info, content)


def write_tar_gz(path, entries, epoch, level):
    """Writes a compressed tar file. Returns the SHA-256 of the uncompressed bytes."""
    with path.open("wb") as file, gzip.GzipFile("", "wb", level, file, mtime=0) as compressed:
        writer = HashingWriter(compressed)
        write_tar(writer, entries, epoch)
    return writer.hash.hexdigest()
