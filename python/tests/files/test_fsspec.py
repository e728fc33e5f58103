"""The `nexus://` protocol: fsspec's own suite, what it leaves out, and pandas and pyarrow."""

import errno
import multiprocessing
import os
import pickle
import posixpath
import shutil
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pandas as pd
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet
import pytest
from fsspec.tests import abstract

import nexusfs


@pytest.fixture(scope="module", params=["embedded", "remote"])
def options(request, tmp_path_factory):
    if request.param == "embedded":
        options = {"data_dir": str(tmp_path_factory.mktemp("fsspec"))}
    else:
        server = request.getfixturevalue("server")
        options = {"address": server.address, "token": server.token}
    yield options
    fsspec.filesystem("nexus", **options).close()


@pytest.fixture
def nexus(options):
    return fsspec.filesystem("nexus", auto_mkdir=True, **options)


@pytest.fixture
def top(nexus):
    nexus.mkdir("/fsspec")
    yield "/fsspec"
    nexus.rm("/fsspec", recursive=True)


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self, nexus):
        return nexus

    @pytest.fixture
    def fs_path(self, top):
        return top

    @pytest.fixture
    def fs_join(self):
        return posixpath.join


class TestCopy(abstract.AbstractCopyTests, Fixtures): ...


class TestGet(abstract.AbstractGetTests, Fixtures): ...


class TestPut(abstract.AbstractPutTests, Fixtures): ...


class TestPipe(abstract.AbstractPipeTests, Fixtures): ...


class TestOpen(abstract.AbstractOpenTests, Fixtures): ...


@pytest.fixture
def frame():
    return pd.DataFrame({"year": [2024, 2025, 2026] * 10_000, "name": [f"é{number}" for number in range(30_000)]})


def test_pandas_round_trips(nexus, options, top, frame):
    url = nexus.unstrip_protocol(top)
    storage = {name: value for name, value in options.items() if name != "address"}
    frame.to_parquet(f"{url}/x.parquet", storage_options=storage)
    pd.testing.assert_frame_equal(pd.read_parquet(f"{url}/x.parquet", storage_options=storage), frame)
    frame.to_csv(f"{url}/new/x.csv.gz", index=False, storage_options=storage)
    pd.testing.assert_frame_equal(pd.read_csv(f"{url}/new/x.csv.gz", storage_options=storage), frame)


def test_pyarrow_round_trips_a_partitioned_dataset(nexus, top, frame):
    table = pa.Table.from_pandas(frame)
    pa.parquet.write_to_dataset(table, top, partition_cols=["year"], filesystem=nexus)
    assert len(nexus.glob(f"{top}/year=*/*.parquet")) == 3
    read = pa.dataset.dataset(top, filesystem=nexus, partitioning="hive").to_table()
    assert read.sort_by("name").to_pylist() == table.sort_by("name").to_pylist()


def test_the_token_comes_from_the_environment_and_never_from_the_url(server, monkeypatch, frame):
    with pytest.raises(ValueError, match="takes no user or token") as caught:
        fsspec.open(f"nexus://secret@{server.address}/x.parquet")
    assert "secret" not in str(caught.value)
    monkeypatch.setenv("NEXUS_TOKEN", server.token)
    url = f"nexus://{server.address}/x.parquet"
    frame.to_parquet(url)
    pd.testing.assert_frame_equal(pd.read_parquet(url), frame)
    fsspec.url_to_fs(url)[0].close()


def test_ranges_count_from_either_end(nexus, top):
    nexus.pipe_file(f"{top}/file", b"0123456789")
    for start, end in (2, 5), (-3, None), (None, -8), (8, 100), (20, 30), (5, 2):
        assert nexus.cat_file(f"{top}/file", start, end) == b"0123456789"[start:end]


def test_links_are_neither_walked_nor_removed_through(nexus, top):
    nexus.pipe_file(f"{top}/dir/file", b"kept")
    nexus.files.symlink("..", f"{top}/dir/cycle")
    nexus.files.symlink("dir", f"{top}/link")
    nexus.files.symlink("missing", f"{top}/dangling")
    assert nexus.find(top) == [f"{top}/{name}" for name in ("dangling", "dir/cycle", "dir/file", "link")]
    assert nexus.info(f"{top}/link")["destination"] == "dir"
    nexus.rm(f"{top}/link", recursive=True)
    assert nexus.cat_file(f"{top}/dir/file") == b"kept"


def test_rm_takes_patterns_but_prefers_a_file_of_that_name(nexus, top):
    nexus.pipe({f"{top}/{name}": b"" for name in ("a[1]", "a1", "b1", "b2", "dir/c")})
    nexus.rm([f"{top}/a[1]", f"{top}/b*"])
    with pytest.raises(IsADirectoryError):
        nexus.rm(f"{top}/dir")
    assert nexus.find(top) == [f"{top}/a1", f"{top}/dir/c"]


def test_mv_renames_and_cp_refuses_the_same_file(nexus, top):
    nexus.pipe_file(f"{top}/a", b"content")
    inode = nexus.info(f"{top}/a")["ino"]
    nexus.mv(f"{top}/a", f"{top}/dir/")
    nexus.mv(f"{top}/dir", f"{top}/other", recursive=True)
    assert nexus.info(f"{top}/other/a")["ino"] == inode
    with pytest.raises(shutil.SameFileError):
        nexus.cp_file(f"{top}/other/a", f"{top}/other/a")
    nexus.mv(f"{top}/other/*", f"{top}/")
    assert nexus.cat(f"{top}/**/a") == {f"{top}/a": b"content"}


def test_mv_of_several_files_loses_none(nexus, top):
    files = {f"{top}/{name}": name.encode() for name in ("a", "b", "dir/a", "out/c")}
    nexus.pipe(files)
    with pytest.raises(nexusfs.NexusError, match="into itself"):
        nexus.mv(f"{top}/*", f"{top}/out/", recursive=True)
    with pytest.raises(nexusfs.NexusError, match="maxdepth"):
        nexus.mv(f"{top}/dir", f"{top}/new", recursive=True, maxdepth=1)
    with pytest.raises(FileExistsError):
        nexus.mv(f"{top}/**/a", f"{top}/out")
    with pytest.raises(FileExistsError):
        nexus.mv([f"{top}/a", f"{top}/b"], [f"{top}/b", f"{top}/a"])
    nexus.mv(f"{top}/?", top)
    assert nexus.cat(nexus.find(top)) == files
    nexus.mv([f"{top}/b", f"{top}/a"], [f"{top}/c", f"{top}/b"])
    assert nexus.cat(f"{top}/?") == {f"{top}/b": b"a", f"{top}/c": b"b"}


def test_mv_into_a_zone_keeps_permissions_and_links(server_with_zone):
    with server_with_zone.connect() as fs:
        fs.makedirs("dir/sub")
        fs.write_text("dir/sub/script", "content")
        fs.chmod("dir/sub/script", 0o700)
        fs.symlink("missing", "dir/link")
        with pytest.raises(OSError) as raised:
            fs.rename("dir", "zone/dir")
        assert raised.value.errno == errno.EXDEV
        fsspec.filesystem("nexus", fs=fs).mv("dir", "zone")
        assert fs.listdir() == ["zone"] and fs.readlink("zone/dir/link") == "missing"
        assert fs.read_text("zone/dir/sub/script") == "content"
        assert fs.stat("zone/dir/sub/script").st_mode & 0o777 == 0o700


def test_the_url_of_another_server_is_refused(nexus, top):
    nexus.pipe_file(f"{top}/file", b"content")
    for call in nexus.rm, nexus.touch, nexus.cat:
        with pytest.raises(ValueError, match="not on this file system"):
            call(f"nexus://127.0.0.1:0{top}/file")
    assert nexus.cat(nexus.unstrip_protocol(f"{top}/file")) == b"content"


def test_a_relative_data_dir_follows_the_working_directory(tmp_path, monkeypatch):
    for name in "first", "second":
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        nexus = fsspec.filesystem("nexus", data_dir="volume")
        nexus.touch(name)
        assert nexus.find("/") == [f"/{name}"]
        nexus.close()


def test_a_transaction_keeps_permissions(nexus, top):
    nexus.touch(f"{top}/private")
    nexus.files.chmod(f"{top}/private", 0o600)
    with nexus.transaction:
        nexus.pipe_file(f"{top}/private", b"content")
    assert nexus.info(f"{top}/private")["mode"] & 0o777 == 0o600


def test_a_transaction_shows_its_files_at_its_end_or_never(nexus, top):
    with nexus.transaction:
        nexus.pipe_file(f"{top}/kept", b"content")
        assert not nexus.exists(f"{top}/kept")
    with pytest.raises(ZeroDivisionError), nexus.transaction:
        nexus.pipe_file(f"{top}/dropped", b"content")
        raise ZeroDivisionError
    assert nexus.cat(nexus.find(top)) == {f"{top}/kept": b"content"}


def test_threads_and_pickles_share_one_volume_or_connection(nexus, options):
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(fsspec.filesystem, "nexus", **options).result()
    assert other is not nexus and other.files is nexus.files is pickle.loads(pickle.dumps(nexus)).files


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_process_connects_again(server):
    nexus = fsspec.filesystem("nexus", address=server.address, token=server.token)
    child = multiprocessing.get_context("fork").Process(target=nexus.pipe_file, args=("/forked", b"content"))
    child.start()
    child.join()
    assert nexus.cat_file("/forked") == b"content"
    nexus.close()


def test_an_open_branch_is_a_file_system(tmp_path, frame):
    with nexusfs.open(tmp_path) as fs:
        fs.mkdir("data")
        with fs.branch("data", "try") as branch:
            frame.to_parquet("nexus:///x.parquet", storage_options={"fs": branch})
            assert fs.listdir("data") == []
            branch.merge()
        pd.testing.assert_frame_equal(pd.read_parquet("nexus:///data/x.parquet", storage_options={"fs": fs}), frame)


def test_pandas_writes_into_the_open_file_and_not_to_its_name(nexus, tmp_path, frame):
    local = tmp_path / "table.parquet"
    local.write_text("mine")
    for opener in nexus.open, nexus.files.open:
        with opener(str(local), "wb") as file:
            frame.to_parquet(file)
        with nexus.open(file.name) as file:
            pd.testing.assert_frame_equal(pd.read_parquet(file), frame)
    with nexus.files.open(local, "w") as text:
        frame.to_parquet(text.buffer)
    with nexus.transaction, nexus.open(str(local), "wb") as file:
        frame.to_parquet(file)
    assert (local.read_text(), os.listdir(tmp_path)) == ("mine", [local.name])
    nexus.rm(local.parts[1], recursive=True)


@pytest.mark.parametrize("kind", ["csv", "feather", "json", "orc", "parquet", "pickle", "stata"])
def test_no_format_uses_the_local_file_of_the_same_name(tree, tmp_path, monkeypatch, kind):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "table").write_text("mine")
    with tree.open("table", "wb") as file:
        getattr(pd.DataFrame({"n": [1, 2]}), f"to_{kind}")(file)
    with tree.open("table", "rb") as file:
        assert list(getattr(pd, f"read_{kind}")(file)["n"]) == [1, 2]
    assert (tmp_path / "table").read_text() == "mine"


def test_a_branch_a_snapshot_and_read_only_leave_the_live_files_alone(nexus, options, top):
    live = f"{top}/file"
    nexus.pipe_file(live, b"old")
    nexus.files.create_snapshot(top, "fsspec-old")
    nexus.files.create_branch(top, "fsspec-try")
    nexus.pipe_file(live, b"live")
    for source in options, {"fs": nexus.files}:
        branch = fsspec.filesystem("nexus", branch="fsspec-try", **source)
        snapshot = fsspec.filesystem("nexus", snapshot="fsspec-old", **source)
        reader = fsspec.filesystem("nexus", read_only=True, **source)
        branch.pipe_file("/file", b"branch")
        for files, path in (snapshot, "/file"), (reader, live):
            new = f"{path}2"
            changes = [("touch", path), ("open", path, "r+b"), ("rm", path), ("mkdir", new), ("mv", path, new)]
            for method, *arguments in [*changes, ("copy", path, new), ("put", __file__, new)]:
                with pytest.raises(OSError) as raised:
                    getattr(files, method)(*arguments)
                assert raised.value.errno in (errno.EROFS, errno.EACCES), method
        assert (branch.cat("/file"), snapshot.cat("/file"), reader.cat(live)) == (b"branch", b"old", b"live")
        branch.close()
        snapshot.close()
    nexus.files.remove_branch("fsspec-try")
    nexus.files.remove_snapshot("fsspec-old")


@pytest.mark.parametrize("way", ["variable", "file"])
def test_each_task_of_a_worker_gets_the_workspace_of_its_token(server, tmp_path, monkeypatch, way):
    options = {"token_file": tmp_path / "token"} if way == "file" else {}
    with server.connect() as hub:
        hub.mkdir(way)
        workspaces = [hub.create_workspace(way, f"{way}{number}") for number in range(2)]
        for workspace in workspaces:
            token = workspace.create_token(way)
            monkeypatch.setenv("NEXUS_TOKEN", token)
            (tmp_path / "token").write_text(token)
            with fsspec.open(f"nexus://{server.address}/result", "w", **options) as file:
                file.write(workspace.name)
        for workspace in workspaces:
            url = f"nexus://{server.address}/result"
            with fsspec.open(url, "r", token=server.token, branch=workspace.name) as file:
                with pytest.raises(OSError, match="in use"):
                    workspace.remove(discard=True)
                assert file.read() == workspace.name
            workspace.remove(discard=True)


def test_no_option_is_ignored_silently(nexus, options, top):
    with pytest.warns(UserWarning, match="ignores the options brnach"):
        fsspec.filesystem("nexus", brnach="try", **options)
    for wrong in {"branch": ""}, {"branch": "a", "snapshot": "b"}, {"branch": "missing"}:
        with pytest.raises((ValueError, OSError)):
            fsspec.filesystem("nexus", **wrong, **options)
    with pytest.raises(ValueError, match="no query"):
        fsspec.open(f"nexus://{top}/file?branch=try", "wb", **options)
    assert "nxs" not in nexus.to_json(include_password=False)
    with pytest.raises(TypeError, match="option of the file system"):
        nexus.pipe_file(f"{top}/file", b"", branch="try")


def test_a_failed_listing_is_no_shorter_result(nexus, top, tmp_path, monkeypatch):
    nexus.pipe({f"{top}/a/file": b"", f"{top}/a/b/file": b""})
    scandir = nexus.files.scandir

    def failing(path):
        if path.endswith("/b"):
            raise ConnectionError(errno.ENOTCONN, "lost", path)
        return scandir(path)

    monkeypatch.setattr(nexus.files, "scandir", failing)
    for call in (
        lambda: list(nexus.walk(top, on_error="raise")),
        lambda: nexus.find(top),
        lambda: nexus.du(top),
        lambda: nexus.glob(f"{top}/*/[bc]/file"),
        lambda: nexus.cat(f"{top}/**/file"),
        lambda: nexus.get(top, str(tmp_path), recursive=True),
        lambda: nexus.copy(f"{top}/a", f"{top}/c", recursive=True),
        lambda: list(nexus.get_mapper(top)),
        lambda: pa.dataset.dataset(top, filesystem=nexus),
    ):
        with pytest.raises(ConnectionError):
            call()
    assert nexus.find(top, on_error="omit") == [f"{top}/a/file"]
    assert nexus.glob(f"{top}/missing/*") == nexus.glob(f"{top}/*/other/*") == []


def test_a_mapping_reports_what_it_cannot_remove(nexus, options, top):
    mapping = nexus.get_mapper(top)
    mapping.update({"a": b"", "dir/b": b""})
    reader = fsspec.get_mapper(f"nexus://{top}", read_only=True, **options)
    for call in reader.clear, reader.popitem, lambda: reader.pop("a", None), pickle.loads(pickle.dumps(reader)).clear:
        with pytest.raises(OSError, match="Read-only"):
            call()
    for missing in "other", "dir", "?":
        with pytest.raises(KeyError):
            del mapping[missing]
    del mapping["a"]
    assert list(mapping) == ["dir/b"]
    nexus.get_mapper(f"{top}/missing").clear()
    fsspec.filesystem("nexus", fs=nexus.files.subtree(top)).get_mapper().clear()
    assert nexus.ls(top) == []


def test_a_copy_skips_no_file(nexus, options, top, tmp_path):
    files = {f"{top}/a": b"a", f"{top}/[id]": b"id"}
    nexus.pipe(files)
    assert nexus.cat(list(files)) == nexus.cat([*files, f"{top}/missing"], recursive=True, on_error="omit") == files
    (tmp_path / "[page]").touch()
    nexus.put([__file__, str(tmp_path / "[page]")], top)
    assert nexus.isfile(f"{top}/[page]")
    with pytest.raises(FileNotFoundError):
        nexus.get([f"{top}/a", f"{top}/missing"], str(tmp_path), recursive=True)
    with pytest.raises(FileNotFoundError):
        nexus.put([__file__, str(tmp_path / "missing")], top, recursive=True)
    with pytest.raises(FileNotFoundError):
        fsspec.filesystem("nexus", **options).copy(f"{top}/*", f"{top}/missing/", recursive=True)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_workers_that_have_exited_leave_room_for_others(small_server):
    def work(is_clean, **options):
        files = fsspec.filesystem("nexus", address=small_server.address, token=small_server.token, **options)
        with files.open("/file"):
            if not is_clean:
                os._exit(0)

    with small_server.connect() as fs:
        fs.write_text("file", "content")
        fs.create_branch("/", "try")
        for arguments in [{"is_clean": False}] * 10 + [{"is_clean": True, "branch": "try"}]:
            worker = multiprocessing.get_context("fork").Process(target=work, kwargs=arguments)
            worker.start()
            worker.join()
            assert worker.exitcode == 0
        fs.remove_branch("try")
