"""Fills a directory with every kind of file and attribute, or changes what it filled it with.

usage: populate.py fill|change DIRECTORY
"""

import os
import random
import stat
import subprocess
import sys
from pathlib import Path


def text(label: str, size: int) -> bytes:
    """Content that compresses well, but differs between files and between any two of its blocks."""
    blocks = (f"{label} {number} ".encode().ljust(512, b".") for number in range(size // 512 + 1))
    return b"".join(blocks)[:size]


def write_at(name: str, offset: int, data: bytes) -> None:
    with open(name, "r+b") as file:
        file.seek(offset)
        file.write(data)


def fill_content() -> None:
    for size in (0, 1, 100, 4095, 4096, 4097, 70_000, 1_300_000):
        Path(f"size-{size}").write_bytes(text(f"size-{size}", size))
    Path("noise").write_bytes(random.Random(1).randbytes(12_000))
    Path("overwritten").write_bytes(text("old", 200_000))
    for number in range(12):
        write_at("overwritten", number * 15_001, text(f"new-{number}", 3000))
    for name in ("sparse", "only-a-hole"):
        Path(name).touch()
        os.truncate(name, 8 << 20)
    write_at("sparse", 0, text("head", 5000))
    write_at("sparse", (5 << 20) + 123, text("middle", 9000))
    Path("punched").write_bytes(text("punched", 100_000))
    subprocess.run(["fallocate", "--punch-hole", "--offset", "10000", "--length", "50000", "punched"], check=True)
    subprocess.run(["fallocate", "--length", "65536", "preallocated"], check=True)
    with open("size-70000", "rb") as source, open("clone", "wb") as clone:
        os.copy_file_range(source.fileno(), clone.fileno(), 70_000)


def fill_names() -> None:
    os.makedirs("a/b/c/d")
    os.mkdir("empty")
    os.mkdir("many")
    for number in range(150):
        Path(f"many/{number}").write_bytes(text(f"many-{number}", number))
    for name in (b"with space", b"line\nbreak", b"\xff\xfe", "grüße-日本".encode(), b"-dash", b"\\", b"n" * 255):
        Path(os.fsdecode(name)).write_bytes(name)
    Path("linked").write_bytes(text("linked", 6000))
    os.link("linked", "a/b/second-link")
    os.link("linked", "a/b/c/d/third-link")
    os.symlink("a/b/second-link", "symlink")
    os.symlink("/nowhere/" + "long/" * 200, "dangling")
    os.mkfifo("fifo")
    os.mknod("socket", stat.S_IFSOCK | 0o600)
    os.mknod("character-device", stat.S_IFCHR | 0o620, os.makedev(1, 3))
    os.mknod("block-device", stat.S_IFBLK | 0o660, os.makedev(259, 70_000))


def fill_attributes() -> None:
    for mode in (0, 0o400, 0o4755, 0o2750):
        name = f"mode-{mode:o}"
        Path(name).write_bytes(b"mode")
        os.chown(name, 1000 + mode, 4_000_000_000)
        os.chmod(name, mode)
    os.chmod("empty", 0o1777)
    os.chown("symlink", 12, 34, follow_symlinks=False)
    os.setxattr("linked", "user.empty", b"")
    os.setxattr("linked", "user.binary", bytes(range(256)))
    os.setxattr("a", "user.large", text("xattr", 20_000))
    os.setxattr("symlink", "trusted.note", b"on a link", follow_symlinks=False)
    subprocess.run(["setfacl", "-m", "u:1234:r-x,g:5678:rw-", "noise"], check=True)
    subprocess.run(["setfacl", "-m", "d:u:1234:rwx", "a/b"], check=True)
    Path("a/b/inherited-acl").write_bytes(b"acl")
    os.utime("size-1", ns=(1_234_567_890_123_456_789, 987_654_321_000_000_001))
    os.utime("size-100", ns=(-1_000_000_001, 5_000_000_000_999_999_999))


def change() -> None:
    os.rename("a/b/c", "moved")
    os.rename("many/1", "many/2")
    os.unlink("many/3")
    os.unlink("a/b/second-link")
    os.truncate("size-70000", 33_333)
    write_at("size-1300000", 1_000_000, text("changed", 10_000))
    write_at("size-4097", 4097, text("appended", 5000))
    os.mkdir("later")
    Path("later/file").write_bytes(text("later", 30_000))
    os.link("later/file", "later/link")
    os.symlink("file", "later/symlink")
    os.removexattr("linked", "user.empty")
    os.setxattr("later/file", "user.later", b"yes")
    os.chown("later/file", 7, 8)
    os.chmod("later", 0o2770)


if __name__ == "__main__":
    os.umask(0o022)
    os.chdir(sys.argv[2])
    for step in {"fill": [fill_content, fill_names, fill_attributes], "change": [change]}[sys.argv[1]]:
        step()
