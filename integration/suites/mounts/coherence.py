"""Changes through one mount, observed through another. Arguments: the test, and one directory in each mount."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from polling import wait_until


def describe(path):
    """Everything that Linux may cache about a name."""
    try:
        stat = path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    if path.is_symlink():
        content = os.readlink(path)
    elif path.is_dir():
        content = sorted(os.listdir(path))
    else:
        content = path.read_bytes()
    names = os.listxattr(path, follow_symlinks=False)
    return {
        "ino": stat.st_ino,
        "mode": stat.st_mode,
        "nlink": stat.st_nlink,
        "size": stat.st_size,
        "mtime": stat.st_mtime_ns,
        "content": content,
        "xattrs": {name: os.getxattr(path, name) for name in names},
    }


def overwrite(path, offset, data):
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def by_path(one, other, ignored=()):
    """Each comparison also fills the observer's caches for the next step."""
    one, other = one / "changes", other / "changes"
    names = [".", "file", "new", "link", "symlink", "dir", "dir/file", "moved", "moved/file"]
    file, new = one / "file", one / "new"
    steps = [
        ("mkdir", one.mkdir),
        ("create", lambda: file.write_bytes(b"a" * 10_000)),
        ("overwrite", lambda: overwrite(file, 4090, b"b" * 10)),
        ("extend", lambda: overwrite(file, 12_000, b"c")),
        ("shrink", lambda: os.truncate(file, 100)),
        ("grow", lambda: os.truncate(file, 9000)),
        ("rewrite", lambda: file.write_bytes(b"d" * 9000)),
        ("chmod", lambda: file.chmod(0o600)),
        ("utime", lambda: os.utime(file, (1, 2))),
        ("setxattr", lambda: os.setxattr(file, "user.a", b"1")),
        ("replace an xattr", lambda: os.setxattr(file, "user.a", b"2")),
        ("removexattr", lambda: os.removexattr(file, "user.a")),
        ("link", lambda: os.link(file, one / "link")),
        ("symlink", lambda: os.symlink("file", one / "symlink")),
        ("rename", lambda: file.rename(new)),
        ("create again", lambda: file.write_bytes(b"e")),
        ("rename over", lambda: file.rename(new)),
        ("mkdir within", (one / "dir").mkdir),
        ("rename into a directory", lambda: new.rename(one / "dir/file")),
        ("rename a directory", lambda: (one / "dir").rename(one / "moved")),
        ("unlink", (one / "moved/file").unlink),
        ("rmdir within", (one / "moved").rmdir),
        ("a file in place of a directory", lambda: (one / "moved").write_bytes(b"f")),
        ("unlink all", lambda: [path.unlink() for path in one.iterdir()]),
        ("rmdir", one.rmdir),
    ]
    for what, step in [("nothing", lambda: None), *steps]:
        step()
        seen = [describe(other / name) for name in names]
        for name, found in zip(names, seen):
            expected = describe(one / name)
            assert (found is None) == (expected is None), f"after {what}, {name} exists in only one mount"
            for key in (expected or {}).keys() - set(ignored):
                assert found[key] == expected[key], f"after {what}, {key} of {name}: {found[key]!r:.80}"


def open_file(one, other):
    one, other = one / "open", other / "open"
    one.write_bytes(b"a" * 5000)
    with open(other, "rb", buffering=0) as reader:
        for data in (b"a" * 5000, b"b" * 5000, b"c" * 9000):
            overwrite(one, 0, data)
            assert os.pread(reader.fileno(), 10_000, 0) == data, "an open file has stale content"
        os.truncate(one, 10)
        assert os.pread(reader.fileno(), 10_000, 0) == b"c" * 10, "an open file has a stale size"
    one.unlink()


def changes(one, other):
    by_path(one, other)
    open_file(one, other)


def appends(one, other):
    def records(writer):
        return [b"%d %d %s" % (writer, number, b"x" * (number % 50)) for number in range(200)]

    def append(writer):
        with open((one, other)[writer % 2] / "log", "ab", buffering=0) as file:
            file.writelines(record + b"\n" for record in records(writer))

    (one / "log").touch()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(append, range(4)))
    for directory in one, other:
        lines = (directory / "log").read_bytes().splitlines()
        assert len(lines) == 800, f"{len(lines)} records in {directory}"
        for writer in range(4):
            found = [line for line in lines if line.startswith(b"%d " % writer)]
            assert found == records(writer), f"the records of writer {writer} are damaged in {directory}"


def unlinked(one, other):
    def used_inodes():
        stats = os.statvfs(one)
        return stats.f_files - stats.f_ffree

    def await_inodes(count):
        wait_until(f"{count} inodes are in use", lambda: used_inodes() == count)

    # Inodes of earlier tests may still be on their way out.
    expected = 1 + sum(len(dirs) + len(files) for _, dirs, files in os.walk(mount_point(one)))
    await_inodes(expected)
    data = os.urandom(300_000)
    for is_open in True, False:
        (one / "file").write_bytes(data)
        assert used_inodes() == expected + 1
        with open(other / "file", "rb") as reader:
            if not is_open:
                reader.close()
            (one / "file").unlink()
            assert not (other / "file").exists()
            if is_open:
                assert os.fstat(reader.fileno()).st_nlink == 0
                assert reader.read() == data
        await_inodes(expected)


def mount_point(path):
    return path if path.is_mount() else mount_point(path.parent)


if __name__ == "__main__":
    {
        "changes": changes,
        # Each node and each nested mount numbers the inodes of a zone in its own way, and open files may lag.
        "zone changes": lambda one, other: by_path(one, other, ignored=["ino"]),
        "appends": appends,
        "unlinked": unlinked,
    }[sys.argv[1]](*map(Path, sys.argv[2:]))
