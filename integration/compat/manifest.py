"""Prints one line for every name below a directory, with everything that a volume must keep of it.

usage: manifest.py DIRECTORY

Recorded manifests are compared with this output, so its format must not change.
"""

import hashlib
import os
import stat
import sys
from collections.abc import Iterator
from urllib.parse import quote

# Smaller files may be reported as dense: the granularity of holes is not part of the format.
SPARSE_FROM_BYTES = 4 << 20


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def describe(path: bytes, name: bytes) -> str:
    info = os.lstat(path)
    fields = [
        quote(name),
        stat.filemode(info.st_mode),
        f"ino={info.st_ino}",
        f"links={info.st_nlink}",
        f"owner={info.st_uid}:{info.st_gid}",
        f"atime={info.st_atime_ns}",
        f"mtime={info.st_mtime_ns}",
        f"ctime={info.st_ctime_ns}",
    ]
    if stat.S_ISREG(info.st_mode):
        with open(path, "rb") as file:
            fields += [f"size={info.st_size}", f"sha256={digest(file.read())}"]
        if info.st_size >= SPARSE_FROM_BYTES and info.st_blocks * 512 < info.st_size // 2:
            fields.append("sparse")
    elif stat.S_ISLNK(info.st_mode):
        fields.append(f"target={quote(os.readlink(path))}")
    elif stat.S_ISCHR(info.st_mode) or stat.S_ISBLK(info.st_mode):
        fields.append(f"device={os.major(info.st_rdev)}:{os.minor(info.st_rdev)}")
    for attribute in sorted(os.listxattr(path, follow_symlinks=False)):
        value = os.getxattr(path, attribute, follow_symlinks=False)
        fields.append(f"{quote(attribute)}={value.hex() if len(value) <= 64 else 'sha256:' + digest(value)}")
    return " ".join(fields)


def lines(path: bytes, name: bytes = b".") -> Iterator[str]:
    yield describe(path, name) + "\n"
    if stat.S_ISDIR(os.lstat(path).st_mode):
        for child in sorted(os.listdir(path)):
            yield from lines(path + b"/" + child, name + b"/" + child)


if __name__ == "__main__":
    sys.stdout.writelines(lines(os.fsencode(sys.argv[1])))
