"""File objects behave as those of the built-in `open`."""

import array
import io
import os
import random
import zipfile
from concurrent.futures import ThreadPoolExecutor

import pytest

import nexusfs


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except io.UnsupportedOperation:
        return "unsupported"
    except OSError as error:
        return error.errno
    except ValueError:
        return "ValueError"


def random_call(rng, is_binary):
    """Returns a method's name and arguments."""
    data = "line é\n" * rng.randrange(20)
    seek = (rng.randrange(-50, 300), rng.randrange(3)) if is_binary else (0, rng.choice([0, 2]))
    return rng.choice(
        [
            ("write", data.encode() if is_binary else data),
            ("read", rng.randrange(-1, 100)),
            ("readline",),
            ("seek", *seek),
            ("tell",),
            ("truncate", rng.choice([None, 8 * rng.randrange(40)])),
            ("flush",),
        ]
    )


@pytest.mark.parametrize("access", ["r", "w", "a", "r+", "w+", "a+"])
@pytest.mark.parametrize(("kind", "buffering"), [("b", 0), ("b", 64), ("t", 64)])
def test_random_calls_agree_with_a_local_file(tree, tmp_path, access, kind, buffering):
    mode = access + kind
    options = {"encoding": "utf-8", "errors": "replace"} if kind == "t" else {}
    local = tmp_path / "file"
    local.write_bytes(b"initial\n" * 20)
    tree.write_bytes("file", local.read_bytes())
    rng = random.Random(mode)
    with tree.open("file", mode, buffering, **options) as ours, open(local, mode, buffering, **options) as theirs:
        assert type(ours) is type(theirs) or buffering == 0
        for step in range(300 if "NEXUS_TEST_FULL" in os.environ else 60):
            method, *arguments = random_call(rng, kind == "b")
            expected = outcome(getattr(theirs, method), *arguments)
            assert outcome(getattr(ours, method), *arguments) == expected, (step, method, arguments)
    assert tree.read_bytes("file") == local.read_bytes()


@pytest.mark.parametrize(
    "arguments",
    [{"mode": mode} for mode in ("", "rw", "ww", "wbt", "wz", "+")]
    + [{"mode": "wb", "encoding": "utf-8"}, {"mode": "wb", "newline": ""}, {"mode": "w", "buffering": 0}],
)
def test_invalid_arguments_create_nothing(tree, arguments):
    with pytest.raises(ValueError):
        tree.open("file", **arguments)
    assert tree.listdir() == []


def test_a_file_has_a_name_and_a_mode_but_no_descriptor(tree):
    with tree.open("file", "w") as file:
        assert (file.name, file.mode, file.buffer.mode, file.isatty()) == ("file", "w", "wb", False)
        with pytest.raises(io.UnsupportedOperation):
            file.fileno()
        file.write("durable")
        nexusfs.fsync(file)
        assert tree.read_text("file") == "durable"


def test_any_buffer_can_be_written_and_read_into(tree):
    numbers = array.array("d", range(300_000))
    tree.write_bytes("file", numbers)
    copy = array.array("d", bytes(8 * len(numbers)))
    with tree.open("file", "rb") as file:
        assert file.readinto(copy) == 8 * len(numbers)
    assert copy == numbers
    with tree.open("file", "rb", 0) as file:
        with pytest.raises(TypeError):
            file.readinto(b"read-only")
        assert (file.readinto(bytearray()), file.tell()) == (0, 0)


def test_zipfile_can_use_them(tree):
    data = os.urandom(300_000)
    with tree.open("a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("data", data)
    with tree.open("a.zip", "rb") as file, zipfile.ZipFile(file) as archive:
        assert archive.read("data") == data


def test_threads_that_share_a_file_lose_no_write(tree):
    records = [b"%04d" % number for number in range(400)]
    with tree.open("file", "wb", 0) as file, ThreadPoolExecutor(8) as pool:
        assert set(pool.map(file.write, records)) == {4}
    data = tree.read_bytes("file")
    assert sorted(data[at : at + 4] for at in range(0, len(data), 4)) == records


def test_a_dropped_file_is_flushed(tree):
    tree.open("file", "w").write("kept")
    assert tree.read_text("file") == "kept"


@pytest.mark.parametrize("mode", ["wb", "ab", "w+b", "w"])
def test_the_name_of_a_file_is_its_path(tree, mode):
    for path in "a.png", b"a.png":
        with tree.open(path, mode) as file:
            assert (type(file.name), file.name) == (type(path), path)
