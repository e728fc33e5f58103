"""The calls on paths, and their errors."""

import errno
import os
import pickle
import time
from pathlib import PurePosixPath

import pytest

import nexusfs

CHUNK = 1 << 20


@pytest.mark.parametrize("size", [0, 1, CHUNK, CHUNK + 1, 3 * CHUNK + 5])
def test_whole_files_round_trip(tree, size):
    data = os.urandom(size)
    assert tree.write_bytes("file", bytearray(data)) == size
    assert tree.read_bytes("file") == data
    assert tree.stat("file").st_size == size


def test_text_is_utf8_and_keeps_its_line_endings(tree):
    assert tree.write_text("file", "é\r\n") == 3
    assert tree.read_bytes("file") == b"\xc3\xa9\r\n"
    assert tree.read_text("file") == "é\r\n"


def test_content_of_the_wrong_type_leaves_the_file_alone(tree):
    tree.write_text("file", "old")
    with pytest.raises(TypeError):
        tree.write_bytes("file", "text")
    with pytest.raises(TypeError):
        tree.write_text("file", b"bytes")
    assert tree.read_text("file") == "old"


def test_names_that_are_not_utf8_round_trip(tree):
    raw = b"caf\xe9\xff"
    tree.write_text(raw, "content")
    tree.symlink(raw, "link")
    assert sorted(map(os.fsencode, tree.listdir())) == [raw, b"link"]
    assert tree.read_text(os.fsdecode(raw)) == "content"
    assert os.fsencode(tree.readlink("link")) == raw
    assert os.fsencode(tree.realpath(PurePosixPath("link"))) == b"/" + raw
    with pytest.raises(NotADirectoryError) as caught:
        tree.listdir(raw)
    assert os.fsencode(caught.value.filename) == raw


def test_directories_links_and_attributes(tree):
    tree.makedirs("a/b/c")
    tree.write_text("a/file", "12345")
    tree.chmod("a/file", 0o640)
    tree.link("a/file", "a/b/again")
    tree.symlink("..", "a/b/up")

    stat = tree.stat("a/b/up/file")
    assert (stat.st_mode, stat.st_size, stat.st_nlink) == (0o100640, 5, 2)
    assert abs(stat.st_mtime - time.time()) < 60
    assert tree.stat("a/b/up", follow_symlinks=False).is_symlink()
    assert {entry.name: (entry.path, entry.stat.is_dir()) for entry in tree.scandir("a")} == {
        "b": ("a/b", True),
        "file": ("a/file", False),
    }
    assert [(top, dirs, sorted(files)) for top, dirs, files in tree.walk("a")] == [
        ("a", ["b"], ["file"]),
        ("a/b", ["c"], ["again", "up"]),
        ("a/b/c", [], []),
    ]
    assert tree.isdir("a/b/up") and tree.isfile("a/file") and not tree.exists("a/file/below")

    tree.rmdir("a/b/c")
    tree.rmtree("a/b")
    tree.rename("a/file", "moved")
    assert sorted(tree.listdir()) == ["a", "moved"]
    tree.remove("moved")
    assert tree.listdir() == ["a"]


def test_paths_cannot_leave_a_tree(tree):
    tree.symlink("/..", "out")
    assert tree.listdir("../..") == tree.listdir("out") == ["out"]


@pytest.mark.parametrize(
    ("call", "kind", "number", "code"),
    [
        (lambda tree: tree.read_bytes("missing"), FileNotFoundError, errno.ENOENT, "not_found"),
        (lambda tree: tree.open("file", "x"), FileExistsError, errno.EEXIST, "already_exists"),
        (lambda tree: tree.makedirs("dir"), FileExistsError, errno.EEXIST, "already_exists"),
        (lambda tree: tree.rename("dir/a", "file", replace=False), FileExistsError, errno.EEXIST, "already_exists"),
        (lambda tree: tree.open("dir"), IsADirectoryError, errno.EISDIR, "invalid_input"),
        (lambda tree: tree.mkdir("file/a"), NotADirectoryError, errno.ENOTDIR, "invalid_input"),
        (lambda tree: tree.rmdir("dir"), OSError, errno.ENOTEMPTY, "invalid_state"),
        (lambda tree: tree.mkdir("nul\0"), OSError, errno.EINVAL, "invalid_input"),
    ],
)
def test_errors_have_the_class_and_errno_of_os_and_a_code(tree, call, kind, number, code):
    tree.mkdir("dir")
    tree.write_text("dir/a", "")
    tree.write_text("file", "")
    with pytest.raises(kind) as caught:
        call(tree)
    for error in caught.value, pickle.loads(pickle.dumps(caught.value)):
        assert isinstance(error, nexusfs.NexusError)
        assert (error.errno, error.strerror, error.code) == (number, os.strerror(number), code)


def test_an_error_reads_like_that_of_os(tree):
    with pytest.raises(FileNotFoundError) as caught:
        tree.rename("a", "b")
    assert str(caught.value) == "[Errno 2] No such file or directory: 'a' -> 'b'"
