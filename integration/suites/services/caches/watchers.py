"""Programs that watch the owner's mount with inotify, while its files are changed from elsewhere."""

import ctypes
import os
import select
import struct
import subprocess

from daemon import ADDRESSES, HERE, Volume, nexus, run_case, share, spawn
from polling import wait_until

LIBC = ctypes.CDLL(None)
# IN_MODIFY, IN_ATTRIB, and the events of names.
CHANGES = 0x3C6
# IN_CREATE with IN_ISDIR.
NEW_DIRECTORY = 0x40000100


class Watcher:
    def __init__(self, path):
        self.descriptor, self.names = LIBC.inotify_init(), []
        self.directories: list[str] = []
        assert LIBC.inotify_add_watch(self.descriptor, bytes(path), CHANGES) >= 0

    def read(self):
        while select.select([self.descriptor], [], [], 0)[0]:
            data = os.read(self.descriptor, 1 << 16)
            while data:
                length = struct.unpack_from("I", data, 12)[0]
                self.names.append(data[16 : 16 + length].rstrip(b"\0").decode())
                if struct.unpack_from("I", data, 4)[0] == NEW_DIRECTORY:
                    self.directories.append(self.names[-1])
                data = data[16 + length :]
        return self.names

    def hears(self, *names):
        """Waits for events with these names. The empty name is the watched file or directory itself."""
        wait_until(f"it hears of {names}", lambda: set(names) <= set(self.read()))
        self.names.clear()

    def hears_of_directories(self, *names: str) -> None:
        """Waits until these directories, and no others, have been reported as new."""
        wait_until(f"it hears of the directories {names}", lambda: self.read() and set(names) <= set(self.directories), 20)
        assert sorted(self.directories) == sorted(names), self.directories
        self.directories.clear()

    def close(self):
        os.close(self.descriptor)


def start(name="app"):
    volume = Volume().mount("--listen", ADDRESSES[0])
    app = volume.point / name
    app.mkdir()
    for file in ["edited", "removed"]:
        (app / file).write_text("old\n")
    return volume, app


def agent(app, script):
    nexus("run", "--agent", "fixer", "--write", app, "--", "sh", "-ec", script, cwd=app)


def watchers_hear_of_views_merges_and_undo():
    volume, app = start()
    directory, file = Watcher(app), Watcher(app / "edited")
    # The volume has no index of names yet.
    further = volume.add("further")
    (further / "app/edited").write_text("further\n")
    directory.hears("edited")
    file.hears("")

    agent(app, "echo new >>edited; echo new >added")
    directory.hears("edited", "added", "")
    file.hears("")
    agent(app, "rm removed")
    directory.hears("")
    volume.run("undo", "--agent", "fixer")
    directory.hears("edited", "removed", "")

    nexus("branch", "create", app, "try", "--at", HERE / "try")
    (HERE / "try/merged").touch()
    volume.run("merge", "try")
    directory.hears("merged", "")
    volume.run("branch", "rm", "try")
    directory.close()
    file.close()
    volume.finish(further)


def watchers_hear_of_other_members():
    volume, zone = start("z")
    nexus("share", zone)
    (other,) = share(volume, 1)
    watcher = Watcher(zone)
    (other.point / "z/edited").write_text("new\n")
    watcher.hears("edited")
    (other.point / "z/added").touch()
    watcher.hears("added", "")
    (other.point / "z/removed").unlink()
    watcher.hears("")
    watcher.close()
    other.finish()
    volume.finish()


def watchers_hear_of_new_directories() -> None:
    volume, zone = start("z")
    nexus("share", zone, "--mode", "eventual")
    (other,) = share(volume, 1)
    theirs, watcher = other.point / "z", Watcher(zone)
    (theirs / "made/inner").mkdir(parents=True)
    (theirs / "file").touch()
    inside = spawn("sh", "-c", "read line; /bin/pwd -P", cwd=zone / "made", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    watcher.hears_of_directories("made")
    assert inside.communicate("\n")[0] == f"{zone}/made\n"
    (theirs / "made/inner").rename(theirs / "moved")
    watcher.hears_of_directories("moved")

    for name, absent in [("merged", other), ("missed", volume)]:
        absent.run("zone", "sync", "z", "--wait")
        absent.run("zone", "offline", "z")
        (theirs / name).mkdir()
        absent.run("zone", "online", "z")
        watcher.hears_of_directories(name)

    further, top = volume.add("further"), Watcher(volume.point)
    (further / "local").mkdir()
    top.hears_of_directories("local")
    (further / "z/beside").mkdir()
    (zone / "own").mkdir()
    (theirs / "last").mkdir()
    watcher.hears_of_directories("beside", "own", "last")

    # An announcement that comes too late must not bring its directory back.
    for number in range(200):
        (theirs / f"brief{number}").mkdir()
        (theirs / f"brief{number}").rmdir()
    (theirs / "end").touch()
    watcher.hears("end")
    assert not list(zone.glob("brief*"))
    watcher.close()
    top.close()
    other.finish()
    volume.finish(further)


def watchers_survive_a_flood_that_changes_no_file():
    volume, app = start()
    further, watcher = volume.add("further") / "app", Watcher(app)
    nexus("service", "load", "event-log", cwd=app)
    before = {}
    for number in range(1500):
        (further / f"f{number}").write_text("x")
        before[f"f{number}"] = (further / f"f{number}").stat()
    watcher.hears(*before)
    for name, old in before.items():
        new = (app / name).stat()
        assert (new.st_mtime_ns, new.st_ctime_ns) == (old.st_mtime_ns, old.st_ctime_ns), name
    assert volume.run("log", "--op", "setattr") == ""
    watcher.close()
    volume.finish(further.parent)


def chokidar_notices_an_agent():
    volume, app = start()
    program = """const watcher = require("chokidar").watch(".", { ignoreInitial: true, cwd: process.argv[1] });
        watcher.on("ready", () => console.log("ready")).on("all", (event, path) => console.log(event, path));"""
    node = spawn("timeout", "60", "node", "-e", program, app, stdout=subprocess.PIPE)
    assert node.stdout.readline() == "ready\n"
    for script, event in [("echo new >>edited", "change edited"), ("echo new >added", "add added"), ("rm removed", "unlink removed")]:
        agent(app, script)
        assert f"{event}\n" in iter(node.stdout.readline, ""), event
    node.terminate()
    node.wait()
    volume.finish()


run_case(globals())
