"""Views whose names, attributes and listings Linux caches."""

import errno
import fcntl
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import threading
import time

from daemon import ADDRESSES, HERE, Volume, fails, nexus, run_case, spawn
from polling import wait_until

CAN_CACHE = tuple(map(int, re.findall(r"\d+", platform.release())[:2])) >= (6, 5)


def start():
    """Returns a volume, the directory app in its first mount, and that in the view of an agent."""
    volume = Volume().mount("--listen", ADDRESSES[0])
    app = volume.point / "app"
    app.mkdir()
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "editor", app)
    volume.run("agent", "add", "helper", "--for", "bob", "--write", app, "--hide", "**/secret", "--hide", "**/private/link")
    return volume, app, volume.add("view", "--as", "agent:helper") / "app"


def events(volume, operation):
    return [json.loads(line)["data"] for line in volume.run("log", "--json", "--op", operation).splitlines()]


def a_warm_view_needs_few_requests():
    volume, app, view = start()
    for number in range(500):
        (app / f"d{number % 10}").mkdir(exist_ok=True)
        (app / f"d{number % 10}/f{number}").write_text("text\n")
    # Git reads the files again that are as new as its index.
    script = "touch -d @1000 */*; git init -q; git add .; git -c user.name=t -c user.email=t@example.com commit -qm files"
    subprocess.run(["bash", "-ec", script], cwd=app, check=True)

    def count(operation=""):
        lines = [line for line in volume.run("metrics").splitlines() if line.startswith("nexus_operation_duration_seconds_count")]
        return sum(int(line.split()[-1]) for line in lines if operation in line)

    def requests(directory):
        before = count()
        subprocess.run(["git", "status", "-s"], cwd=directory, check=True)
        return count() - before

    others = {
        volume.add("further"): False,
        volume.add("cached", "-o", "lookupcache=all"): True,
        volume.add("uncached", "--as", "bob", "-o", "lookupcache=none"): False,
    }
    for point, is_cached in {view.parent: True, **others}.items():
        if is_cached and CAN_CACHE:
            requests(point / "app")
            # Longer than any name would last without invalidations.
            time.sleep(1.1)
            wait_until(f"{point} is warm", lambda point=point: requests(point / "app") < 150)
        else:
            assert min(requests(point / "app") for _ in range(2)) > 500, point
    before = count('"flush"')
    assert all((view / f"d0/f{number}").read_text() == "text\n" for number in range(0, 500, 10))
    assert count('"flush"') == before
    volume.finish(view.parent, *others)


def a_cached_view_shows_each_change_at_once():
    volume, app, view = start()

    def state(top):
        found = {}
        for name in ["a", "b", "dir", "dir/a", "moved", "moved/a"]:
            try:
                stat = (top / name).lstat()
                is_directory = stat.st_mode & 0o40000
                found[name] = sorted(os.listdir(top / name)) if is_directory else (stat.st_ino, stat.st_mode, (top / name).read_text())
            except FileNotFoundError:
                pass
        return found, sorted(os.listdir(top))

    def check(change):
        # Attributes become cacheable a moment after a change.
        state(view)
        time.sleep(0.02)
        state(view)
        change()
        assert state(view) == state(app)

    def replace():
        (app / "new").write_text("replaced")
        (app / "new").rename(app / "a")

    def merge():
        nexus("branch", "create", app, "try", "--at", HERE / "try")
        (HERE / "try/b").write_text("merged")
        (HERE / "try/a").unlink()
        volume.run("merge", "try")
        volume.run("branch", "rm", "try")

    def after_restart():
        volume.restart()
        (app / "a").write_text("after the restart")

    for _ in range(5):
        check(lambda: (app / "a").write_text("one"))
        check(lambda: (app / "a").write_text("two"))
        check(lambda: (app / "a").chmod(0o600))
        check(replace)
        check((app / "dir").mkdir)
        check(lambda: (app / "a").rename(app / "dir/a"))
        check(lambda: (app / "dir").rename(app / "moved"))
        check((app / "moved/a").unlink)
        check((app / "moved").rmdir)
    check(replace)
    check(merge)
    check(after_restart)
    check((app / "dir").mkdir)
    check(lambda: (nexus("share", app / "dir"), (app / "dir/a").write_text("in the zone")))

    # A working directory stays valid when it is moved away and back.
    (app / "here").mkdir()
    os.chdir(app / "here")
    (view / "here").rename(view / "there")
    (view / "there").rename(view / "here")
    assert os.getcwd() == str(app / "here")
    os.chdir(HERE)

    # A file that is being replaced can always be opened.
    replacer = threading.Thread(target=lambda: [replace() for _ in range(300)])
    replace()
    replacer.start()
    while replacer.is_alive():
        assert (view / "a").read_text() == "replaced"
    volume.finish(view.parent)


def opens_stay_exact_while_the_view_changes_the_directory():
    volume, app, view = start()
    (app / "file").touch()
    program = "import os\nwhile True: held = open('file'); open('other', 'w').close(); os.unlink('other')"
    busy = spawn(sys.executable, "-c", program, cwd=view)
    for number in range(150):
        (app / "new").write_text(str(number))
        (app / "new").rename(app / "file")
        with open(view / "file", "a") as file:
            file.write("+")
        assert (app / "file").read_text() == f"{number}+"
        assert not (view / "added").exists()
        (app / "added").touch()
        open(view / "added").close()
        (app / "added").unlink()
    assert busy.poll() is None
    busy.kill()
    busy.wait()
    volume.finish(view.parent)


def a_cached_view_follows_rights_and_logs_each_denial():
    volume, app, view = start()
    (app / "dir/deep").mkdir(parents=True)
    for name in ["secret", "dir/secret", "dir/deep/file"]:
        (app / name).write_text("text")
    for _ in range(3):
        assert not (view / "secret").exists()
        assert not (view / "dir/secret").exists()
    assert sum(event["path"].endswith("secret") for event in events(volume, "denied")) == 6

    inside = os.open(view / "dir/deep", os.O_RDONLY)
    for _ in range(2):
        assert os.listdir(inside) == ["file"] and os.stat("file", dir_fd=inside)
    (app / "dir").rename(app / "secret.new")
    (app / "secret").unlink()
    (app / "secret.new").rename(app / "secret")
    assert fails(errno.ENOENT, lambda: os.open("file", os.O_RDONLY, dir_fd=inside))
    wait_until(
        "stat fails in the hidden directory", lambda: fails(errno.ENOENT, lambda: os.stat("file", dir_fd=inside))
    )
    os.close(inside)

    # Reading a link needs none of its attributes.
    (app / "moved").mkdir()
    (app / "moved/link").symlink_to("target")
    assert os.readlink(view / "moved/link") == "target"
    (app / "moved").rename(app / "private")
    wait_until("the link is hidden", lambda: fails(errno.ENOENT, os.readlink, view / "private/link"))
    shutil.rmtree(app / "private")

    (app / "file").write_text("text")
    for _ in range(3):
        assert os.listdir(view) == ["file"] and (view / "file").stat()
        nexus("revoke", "bob", app)
        assert not (view / "file").exists() and os.listdir(view.parent) == []
        nexus("grant", "bob", "editor", app)
    volume.run("agent", "suspend", "helper")
    assert fails(errno.EACCES, (view / "file").stat)
    volume.finish(view.parent)


def cached_mounts_that_change_one_directory_do_not_deadlock():
    volume, app, view = start()
    further = volume.add("further", "-o", "lookupcache=all") / "app"
    deadline, slowest = time.monotonic() + 3, {}

    def change(top):
        steps = [lambda: (top / "a").touch(), lambda: (top / "a").rename(top / "b"), lambda: os.listdir(top), (top / "b").unlink]
        worst = 0
        while time.monotonic() < deadline:
            for step in steps:
                began = time.monotonic()
                try:
                    step()
                except OSError as error:
                    assert error.errno in (errno.ENOENT, errno.ESTALE, errno.EEXIST), error
                worst = max(worst, time.monotonic() - began)
        slowest[top] = worst

    threads = [threading.Thread(target=change, args=[top]) for top in [app, view, further]]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    # A deadlock would end only with the first mount's timeout of five seconds.
    assert len(slowest) == 3 and max(slowest.values()) < 4, slowest
    wait_until(
        "all agree", lambda: len({tuple((top / name).exists() for name in "ab") for top in [app, view, further]}) == 1
    )
    volume.finish(view.parent, further.parent)


def closing_a_reader_releases_its_lock():
    volume, app, view = start()
    (app / "file").touch()
    further = volume.add("further") / "app"
    for _ in range(100):
        with open(view / "file") as reader:
            fcntl.lockf(reader, fcntl.LOCK_SH | fcntl.LOCK_NB)
        with open(further / "file", "w") as writer:
            fcntl.lockf(writer, fcntl.LOCK_EX | fcntl.LOCK_NB)
    volume.finish(view.parent, further.parent)


def repeated_reads_are_folded_only_on_request():
    volume, app, view = start()
    (app / "file").touch()

    def logged(mode):
        before = len(events(volume, "open"))
        for _ in range(3):
            open(view / "file", mode).close()
        return len(events(volume, "open")) - before

    assert logged("r") == 3
    assert json.loads(volume.run("log", "--fold-reads", "1h", "--json"))["fold_reads_sec"] == 3600
    assert (logged("r"), logged("r"), logged("r+")) == (1, 0, 3)
    volume.run("log", "--fold-reads", "0")
    assert logged("r") == 3
    volume.finish(view.parent)


run_case(globals())
