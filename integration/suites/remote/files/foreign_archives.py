"""Writes archives with the habits of programs that do not run here into the current directory."""

import io
import tarfile
from pathlib import Path


def entry(name, content=b"text\n", **fields):
    info = tarfile.TarInfo(name)
    for field, value in fields.items():
        setattr(info, field, value)
    info.size = 0 if info.isdir() or info.issym() or info.islnk() else len(content)
    return info, content


def directory(name, mode=0o755):
    return entry(name, type=tarfile.DIRTYPE, mode=mode)


def archive(*entries, format=tarfile.PAX_FORMAT):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=format) as tar:
        for info, content in entries:
            tar.addfile(info, io.BytesIO(content))
    return output.getvalue()


def patched(data, offset, field):
    """Replaces a field of the first header."""
    header = bytearray(data[:512])
    header[offset : offset + len(field)] = field
    header[148:156] = b" " * 8
    header[148:155] = b"%06o\0" % sum(header)
    return bytes(header) + data[512:]


APPLE = {
    "LIBARCHIVE.xattr.com.apple.provenance": "YWJj",
    "SCHILY.xattr.com.apple.provenance": "abc",
    "LIBARCHIVE.xattr.user.kept": "eWVz",
    "LIBARCHIVE.creationtime": "1700000000",
    "SCHILY.fflags": "hidden",
}
ONE_FILE = archive(entry("file"))
ARCHIVES = {
    "macos": archive(
        entry("site/._0.html", b"\0\5\26\7\0\2\0\0Mac OS X        ", uid=501, gid=20),
        *(entry(f"site/{number}.html", uid=501, gid=20, pax_headers=APPLE) for number in range(50)),
    ),
    "nfs4-acl": archive(entry("file", pax_headers={"SCHILY.acl.ace": "group:everyone:d::deny:12"})),
    "unknown-acl": archive(
        entry("file", pax_headers={"SCHILY.acl.access": "u::rw-,u:no-such-user:r--,g::r--,m::r--,o::r--"})
    ),
    "windows": archive(
        directory("package", 0o666),
        entry("package/index.js", mode=0o666, pax_headers={"MSWINDOWS.fileattr": "32"}),
        entry("package\\lib\\a.js", mode=0o777),
        entry("C:/Users/a", mode=0),
    ),
    "layer": archive(
        directory("usr/lib"),
        entry("lib", type=tarfile.SYMTYPE, linkname="usr/lib"),
        entry("lib/libc.so"),
        entry("usr/again", type=tarfile.LNKTYPE, linkname="/lib/libc.so"),
        entry("etc/.wh..wh..opq", b"", mode=0),
        entry("link", type=tarfile.SYMTYPE, linkname="lib", pax_headers={"SCHILY.xattr.user.overlay.origin": "x"}),
    ),
    "changed-types": archive(entry("a"), directory("a"), entry("a/file"), directory("b", 0o700), entry("b")),
    "late-directory": archive(entry("./a//b/./file", mtime=1.5), directory("a/b", 0o500), directory("./", 0o750)),
    "unknown-type": archive(entry("file", type=b"Z")),
    "no-owner": archive(entry("file", uid=2**32 - 1, gid=2**32 - 2), format=tarfile.GNU_FORMAT),
    "type-in-mode": patched(ONE_FILE, 100, b"100644 \0"),
    "blank-version": patched(archive(entry("d" * 90 + "/" + "f" * 90), format=tarfile.USTAR_FORMAT), 263, b"\0\0"),
    "no-end": ONE_FILE[:1024],
    "half-end": ONE_FILE[:1536],
    "signed": ONE_FILE + b"signature",
    "nothing": archive(),
}

for name, data in ARCHIVES.items():
    Path(f"{name}.tar").write_bytes(data)
