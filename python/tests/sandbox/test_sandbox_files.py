"""File transfer obeys a sandbox's rules."""

import errno
import os
from pathlib import Path

import pytest
from sandbox_support import CONFIG

from nexusfs import NexusError, Sandbox


@pytest.mark.parametrize("name", ["-", "--help", "$(touch owned) 'a\"", "new/dir/two\nlines", os.fsdecode(b"\xff*")])
def test_any_name_and_content_round_trip(box, name):
    data = bytes(range(256)) + b"\r\n"
    box.write_bytes(name, data)
    assert box.read_bytes(name) == data == Path(box.project, name).read_bytes()
    assert not Path(box.project, "owned").exists()


def test_the_sandboxs_own_tmp_is_used(box):
    box.write_text(f"/tmp/{box.name}", "é", encoding="latin-1")
    assert box.read_text(f"/tmp/{box.name}", encoding="latin-1") == "é"
    assert not Path(f"/tmp/{box.name}").exists()


def test_hidden_and_read_only_files_stay_so(box):
    with pytest.raises(FileNotFoundError) as raised:
        box.read_text(".env")
    assert (raised.value.code, raised.value.filename) == ("not_found", ".env")
    with pytest.raises(PermissionError):
        box.write_text("config.toml", "")
    assert box.read_text("config.toml") == CONFIG


def test_a_link_does_not_lead_out(box, scratch):
    outside = scratch / "outside"
    outside.write_text("mine")
    box.exec(["ln", "-s", outside, "link"]).check()
    with pytest.raises(FileNotFoundError):
        box.read_text("link")
    with pytest.raises(FileNotFoundError):
        box.write_text("link", "theirs")
    assert outside.read_text() == "mine"


def test_what_is_no_regular_file_is_refused(box):
    box.exec("mkfifo /tmp/pipe").check()
    with pytest.raises(IsADirectoryError):
        box.read_bytes(".")
    with pytest.raises(IsADirectoryError):
        box.write_bytes("/tmp", b"x")
    with pytest.raises(NotADirectoryError):
        box.write_bytes("config.toml/x", b"x")
    for path in ("/tmp/pipe", "/dev/zero"):
        with pytest.raises(NexusError) as raised:
            box.read_bytes(path)
        assert raised.value.code == "invalid_input"


def test_a_failure_has_its_errno(box):
    box.exec('ln -s loop /tmp/loop && cp "$(command -v sh)" /tmp/sh').check()
    with box.spawn(["/tmp/sh", "-c", "echo started; read line"]) as running:
        running.read()
        for path, number, code in [
            ("/tmp/loop", errno.ELOOP, "invalid_input"),
            ("/tmp/" + "x" * 256, errno.ENAMETOOLONG, "invalid_input"),
            ("/dev/new", errno.EROFS, "read_only"),
            ("/tmp/sh", errno.ETXTBSY, "io"),
        ]:
            with pytest.raises(NexusError) as raised:
                # More than a pipe holds, and nobody reads it.
                box.write_bytes(path, bytes(4 << 20))
            assert (raised.value.errno, raised.value.code, raised.value.filename) == (number, code, path)


def test_transfers_need_no_tools_and_ignore_warnings(project):
    with Sandbox(project, env={"PATH": "/missing", "LD_PRELOAD": "/missing.so"}) as box:
        box.write_text("new/file", "content")
        assert box.read_text("new/file") == "content"
        with pytest.raises(FileNotFoundError):
            box.read_text("missing")


def test_the_transfer_program_is_mounted_read_only(box):
    mounts = [line.split() for line in box.read_text("/proc/self/mountinfo").splitlines()]
    assert {fields[5].split(",")[0] for fields in mounts if fields[4] == "/dev/nexus-transfer"} == {"ro"}


def test_upload_and_download_copy_more_than_a_result_keeps(box, scratch):
    data = os.urandom(17 << 20)
    (scratch / "up").write_bytes(data)
    box.upload(scratch / "up", "/tmp/large")
    box.download("/tmp/large", scratch / "down")
    assert (scratch / "down").read_bytes() == data


def test_a_failed_transfer_destroys_nothing(box, scratch):
    (scratch / "kept").write_text("old")
    with pytest.raises(FileNotFoundError):
        box.download("missing", scratch / "kept")
    assert {path.name: path.read_text() for path in scratch.iterdir()} == {"kept": "old"}
    box.write_text("same", "content")
    with pytest.raises(FileNotFoundError):
        box.upload(scratch / "missing", "same")
    with pytest.raises(NexusError, match="onto itself"):
        box.upload(Path(box.project, "same"), "same")
    assert box.read_text("same") == "content"


def test_download_keeps_permissions_and_replaces_only_regular_files(box, scratch):
    (scratch / "private").touch(0o700)
    box.download("config.toml", scratch / "private")
    assert (scratch / "private").stat().st_mode & 0o777 == 0o700
    (scratch / "link").symlink_to("private")
    os.mkfifo(scratch / "pipe")
    for name in "link", "pipe", "missing/file":
        with pytest.raises(NexusError, match=f"{scratch}/{name}"):
            box.download("config.toml", scratch / name)
    assert (scratch / "link").is_symlink() and (scratch / "pipe").is_fifo()


def test_a_malformed_write_changes_nothing(box):
    box.write_text("precious", "content")
    for data in None, 0, "":
        with pytest.raises(TypeError):
            box.write_bytes("precious", data)
    with pytest.raises(ValueError, match="empty"):
        box.undo(paths="")
    with pytest.raises(IsADirectoryError):
        box.write_text("unmade/", "content")
    assert box.read_text("precious") == "content" and not Path(box.project, "unmade").exists()


def test_a_tree_can_have_read_only_directories(box, scratch):
    (scratch / "a/b").mkdir(parents=True)
    (scratch / "a/b/file").write_text("content")
    for name in "a", "a/b":
        (scratch / name).chmod(0o555)
    box.upload_tree(scratch, "modules")
    assert box.exec("stat -c %a a a/b; cat a/b/file", cwd="modules").stdout == "555\n555\ncontent"


def test_a_tree_is_uploaded_with_modes_and_links_under_the_rules(box, scratch):
    (scratch / "dir/empty").mkdir(parents=True)
    odd = "dir/" + os.fsdecode(b"-\xff\n" + b"n" * 200)
    data = os.urandom((1 << 20) + 1)
    (scratch / odd).write_bytes(data)
    (scratch / odd).chmod(0o751)
    (scratch / "link").symlink_to("/missing")
    box.upload_tree(scratch, "new/tree")
    top = f"{box.project}/new/tree"
    assert (box.read_bytes(f"{top}/{odd}"), os.stat(f"{top}/{odd}").st_mode & 0o777) == (data, 0o751)
    assert (os.readlink(f"{top}/link"), os.listdir(f"{top}/dir/empty")) == ("/missing", [])
    (scratch / ".env").touch()
    with pytest.raises(PermissionError, match=".env.*exclude"):
        box.upload_tree(scratch, "new/tree")
    box.upload_tree(scratch, "part", exclude=["**/.env", "empty/", "./dir/-*"])
    assert box.exec("find part | sort").stdout.split() == ["part", "part/dir", "part/link"]
    with pytest.raises(FileNotFoundError):
        box.upload_tree(scratch / "missing")
