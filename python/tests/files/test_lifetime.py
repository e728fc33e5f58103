"""Opening and closing, forking, and exiting."""

import multiprocessing
import subprocess
import sys

import pytest

import nexusfs

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
FORK = multiprocessing.get_context("fork")


def in_fork(work):
    child = FORK.Process(target=work)
    child.start()
    child.join()
    assert child.exitcode == 0


def test_close_flushes_and_closes_everything_and_frees_the_volume(tmp_path):
    fs = nexusfs.open(tmp_path)
    fs.mkdir("dir")
    branch = fs.branch("dir", "try")
    file = branch.open("file", "w")
    file.write("buffered")
    with pytest.raises(OSError) as caught:
        nexusfs.open(tmp_path)
    assert caught.value.code == "busy"

    fs.close()
    fs.close()
    for call in fs.listdir, branch.listdir, branch.merge, file.flush:
        with pytest.raises(ValueError, match="closed file"):
            call()
    with nexusfs.open(tmp_path) as fs:
        assert fs.open_branch("try").read_text("file") == "buffered"


def test_a_file_keeps_its_volume_open_and_no_longer(tmp_path):
    with nexusfs.open(tmp_path).open("file", "w") as file:
        file.write("content")
    assert nexusfs.open(tmp_path).read_text("file") == "content"


def test_exiting_saves_files_that_are_still_open(tmp_path):
    program = "import nexusfs, sys; sys.file = nexusfs.open(sys.argv[1]).open('file', 'w'); sys.file.write('saved')"
    ended = subprocess.run([sys.executable, "-c", program, tmp_path], capture_output=True, check=True)
    assert ended.stderr == b""
    with nexusfs.open(tmp_path) as fs:
        assert fs.read_text("file") == "saved"


def test_a_directory_with_other_files_is_refused(tmp_path):
    (tmp_path / "precious").touch()
    with pytest.raises(nexusfs.NexusError, match=tmp_path.name) as caught:
        nexusfs.open(tmp_path)
    assert caught.value.code == "invalid_state"


def test_a_forked_process_is_refused_and_does_not_disturb_its_parent(tree):
    def child():
        for call in tree.listdir, file.flush:
            with pytest.raises(nexusfs.NexusError, match="opened before a fork"):
                call()
        assert tree.closed
        tree.close()

    with tree.open("file", "a") as file:
        file.write("once")
        in_fork(child)
    assert tree.read_text("file") == "once"


def test_a_forked_process_can_connect_by_itself(server):
    def child():
        with server.connect() as own:
            own.write_text("from the child", "hello")

    with server.connect() as fs:
        in_fork(child)
        assert fs.read_text("from the child") == "hello"


def test_a_forked_process_does_not_keep_the_volume_locked(tmp_path):
    done = FORK.Event()
    child = FORK.Process(target=done.wait)
    with nexusfs.open(tmp_path) as fs:
        fs.mkdir("dir")
        child.start()
    try:
        with nexusfs.open(tmp_path) as fs:
            assert fs.listdir() == ["dir"]
    finally:
        done.set()
        child.join()


def test_a_principal_sees_only_what_it_is_granted(own_server):
    with own_server.connect() as fs:
        fs.mkdir("open")
        fs.mkdir("private")
    own_server.command("user", "add", "bob")
    own_server.command("grant", "user:bob", "viewer", "/open")
    own_server.process.terminate()
    own_server.process.wait()
    with nexusfs.open(own_server.data) as fs:
        assert fs.as_principal("user:bob").listdir() == ["open"]
