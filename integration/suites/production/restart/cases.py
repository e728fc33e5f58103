"""The restart cases. The argument names the one to run."""

import errno
import fcntl
import http.client
import os
import shutil
import signal
import subprocess
from pathlib import Path

from daemon import (
    ADDRESSES,
    CLEANUP,
    HERE,
    Volume,
    command,
    fails,
    mount_points,
    nexus,
    process_state,
    run_case,
    script,
    share,
    spawn,
)
from held import CONTENT, Held, read_uncached
from load import restart_under_load
from polling import wait_until

# Lets a real daemon open the volume and adopt the mounts, and kills it before it is confirmed.
UNCONFIRMED = """
import pathlib, socket, subprocess, sys
ours, theirs = socket.socketpair()
daemon = subprocess.Popen(sys.argv[2:], stdin=theirs, close_fds=False)
ours.sendall(sys.argv[1].encode() + bytes([10]))
pathlib.Path("report").write_text(ours.makefile().readline())
daemon.kill()
daemon.wait()
"""

# /dev/fuse may be restricted to root, so the user gets another /dev in a private mount namespace.
AS_USER = """
mkdir dev home; mount -t tmpfs none dev
mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9; mknod -m 666 dev/fuse c 10 229
mount --bind dev /dev
touch nexus-fuse; mount --bind "$BINARY" nexus-fuse
unset NEXUS_DATA
export BINARY=$PWD/nexus-fuse HOME=$PWD/home PATH=/usr/bin:/bin
chown 65534:65534 home; cd home
setpriv --reuid 65534 --regid 65534 --clear-groups python3 ../cases.py hold_and_restart
"""

# Holds files, and goes on after a line of input.
IN_RUN = """
exec 3>>log 4<>gone 5<gone; echo before >&3; echo unlinked >&4; rm gone
head -c 700000 /dev/zero >first
echo ready; read line
echo after >&3; cat <&5
if [ -e .env ] || head -c 700000 /dev/zero 2>&- >second; then exit 1; fi
"""


def with_zone():
    volume = Volume().mount("--listen", ADDRESSES[0])
    (volume.point / "z").mkdir()
    nexus("share", volume.point / "z", "--name", "z")
    return volume


def hold_and_restart(*flags):
    volume = Volume().mount(*flags)
    held = Held(volume.point / "held")
    volume.restart()
    volume.restart()
    held.check()
    volume.finish()


def keeps_what_programs_hold_in_every_local_mount():
    volume = Volume().mount()
    top, further, branch = volume.point, volume.add("further"), volume.point / "branch"
    (top / "dir").mkdir()
    snapshots = {}
    for name in ["one", "two"]:
        (top / "dir/file").write_text(name)
        nexus("snapshot", "create", top / "dir", name)
        snapshots[name] = os.open(top / "dir/.snapshots" / name / "file", os.O_RDONLY)
    nexus("branch", "create", top / "dir", "try", "--at", branch)
    everything = [Held(top / "a", further / "a"), Held(further / "b", top / "b"), Held(branch / "c")]
    assert (top / "dir/file").read_text() == "two"
    table = mount_points()
    volume.restart()
    volume.restart()
    assert mount_points() == table
    for name, fd in snapshots.items():
        assert os.read(fd, 9) == name.encode()
        os.close(fd)
    for held in everything:
        held.check()
    (further / "dir/file").write_text("new")
    assert (top / "dir/file").read_text() == "new", "what Linux cached before is still invalidated"
    volume.finish(branch, further)


def keeps_what_programs_hold_in_a_zone():
    volume = with_zone()
    alone = Held(volume.point / "z/alone")
    volume.restart()
    others = share(volume, 2)
    shared = Held(volume.point / "z/shared", others[0].point / "z/shared")
    for node in [volume, *others, volume]:
        node.restart()
    alone.check()
    shared.check()
    for node in [volume, *others]:
        node.finish()


def keeps_views_and_guards_in_force():
    volume = Volume().mount("-o", "supervised")
    top = volume.point
    for name in ["team", "secret"]:
        (top / name).mkdir()
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "editor", top / "team")
    view = volume.add("view", "--as", "bob")
    held = Held(view / "team/held", top / "team/held")
    with open(top / "secret/key", "w") as guarded, open(view / "team/file", "wb", buffering=0) as revoked:
        volume.run("hook", "add", "keep", "--on", "pre-open", "--path", top / "secret", "--deny-if", "true")
        volume.restart()
        guarded.truncate(5)
        assert fails(errno.EPERM, open, top / "secret/key")
        assert os.listdir(view) == ["team"]
        held.check()
        nexus("revoke", "bob", "editor", top / "team")
        volume.restart()
        assert fails(errno.EACCES, revoked.write, b"x")
    volume.finish(view)


def keeps_a_run_with_its_rules_and_quota():
    volume = Volume().mount()
    app = volume.point / "app"
    app.mkdir()
    (app / ".env").write_text("secret")
    for agent, flags in [("live", []), ("aside", ["--branch", "try"])]:
        words = ["run", "--agent", agent, "--write", app, "--hide", "**/.env", "--quota", "1M", *flags]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        run = spawn(os.environ["BINARY"], *words, "--", "sh", "-ec", IN_RUN, cwd=app, **pipes)
        assert run.stdout.readline() == "ready\n"
        volume.restart()
        volume.restart()
        assert run.communicate("\n")[0] == "unlinked\n" and run.returncode == 0
        if flags:
            assert os.listdir(app) == [".env"]
            volume.run("merge", "try")
        assert (app / "log").read_text() == "before\nafter\n"
        if not flags:
            volume.run("undo", "--agent", agent)
            assert os.listdir(app) == [".env"]
    volume.finish()


def keeps_what_the_programs_of_a_client_hold():
    volume, client = Volume().mount("--serve", ADDRESSES[0]), HERE / "client"
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "editor", volume.point)
    Path("token").touch(0o600)
    Path("token").write_text(volume.run("token", "create", "bob"))
    nexus("mount", client, "--server", ADDRESSES[0], "--token-file", HERE / "token")
    held = Held(client / "held", volume.point / "held")
    # Neither an append nor a new directory can be repeated, so each must take effect exactly once.
    script = "i=0; while [ ! -e stop ]; do i=$((i + 1)); echo $i >> log; mkdir d$i; done; echo $i"
    writer = spawn("sh", "-ec", script, cwd=client, stdout=subprocess.PIPE)
    for _ in range(3):
        before = len(os.listdir(volume.point))
        wait_until("the client writes", lambda before=before: len(os.listdir(volume.point)) > before + 3)
        volume.restart()
    (volume.point / "stop").touch()
    count = int(writer.communicate()[0])
    assert (volume.point / "log").read_text().split() == [str(number + 1) for number in range(count)]
    held.check()
    volume.finish(client)


def keeps_what_programs_hold_in_an_attached_bucket():
    volume = Volume().mount()
    flags = ["--endpoint", os.environ["ENDPOINT"], "--region", "us-east-1"]
    for name in ["earlier", "bucket"]:
        (volume.point / name).mkdir()
        nexus("attach", f"{os.environ['BUCKET']}-{name}", volume.point / name, *flags)
    nexus("detach", volume.point / "earlier")
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "editor", volume.point)
    view = volume.add("view", "--as", "bob")
    places = [top / "bucket" / top.name for top in [volume.point, view]]
    held = []
    for place in places:
        place.mkdir()
        (place / "old").write_bytes(CONTENT)
        reader, writer = os.open(place / "old", os.O_RDONLY), os.open(place / "new", os.O_WRONLY | os.O_CREAT)
        os.write(writer, b"before ")
        fcntl.flock(reader, fcntl.LOCK_EX)
        held.append((place, reader, writer, os.scandir(place), os.stat(place / "old").st_ino))
    volume.restart()
    volume.restart()
    for place, reader, writer, listing, inode in held:
        assert read_uncached(reader) == CONTENT and os.stat(place / "old").st_ino == inode
        with open(place / "old") as rival:
            assert fails(errno.EAGAIN, fcntl.flock, rival, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert sorted(entry.name for entry in listing) == ["new", "old"]
        os.write(writer, b"after")
        os.fsync(writer)
        os.close(writer)
        os.close(reader)
    volume.finish(view)
    volume.mount()
    for place in places:
        assert (volume.point / "bucket" / place.name / "new").read_text() == "before after"
    volume.finish()


def keeps_cached_writes_and_remounted_options():
    hold_and_restart("-o", "writeback,readdir32")
    volume = Volume().mount("-o", "ro")
    volume.restart()
    assert volume.status()["mounts"][0]["read_only"]
    nexus("mount", volume.point, "-o", "remount,rw")
    volume.restart()
    (volume.point / "file").write_text("writable")
    volume.finish()


def keeps_the_process_and_ports_of_a_server():
    volume, client = Volume(), HERE / "client"
    flags = ["--data", volume.data, "--listen", ADDRESSES[0], "--http", ADDRESSES[1]]
    server = spawn(os.environ["BINARY"], "serve", *flags, stdout=subprocess.PIPE)
    CLEANUP.callback(lambda: (server.terminate(), server.wait()))
    assert "listening" in server.stdout.readline()
    volume.run("user", "add", "bob")
    volume.run("grant", "bob", "editor", "/")
    Path("token").touch(0o600)
    Path("token").write_text(volume.run("token", "create", "bob"))
    volume.restart()
    nexus("mount", client, "--server", ADDRESSES[0], "--token-file", HERE / "token")
    with open(client / "file", "w+b", buffering=0) as file:
        file.write(CONTENT)
        os.fsync(file)
        volume.restart()
        assert read_uncached(file.fileno()) == CONTENT
        nexus("restart", client)
        assert read_uncached(file.fileno()) == CONTENT
    connection = http.client.HTTPConnection(ADDRESSES[1])
    connection.request("GET", "/readyz")
    assert connection.getresponse().status == 200
    nexus("umount", client)
    daemon = volume.pid()
    wait_until("the first process is the daemon's parent", lambda: process_state(daemon)[1] == server.pid)
    server.terminate()
    assert server.wait(60) == 0 and process_state(daemon)[0] == "Z"


def leaves_the_old_binary_running_if_the_new_one_fails():
    volume = Volume().mount("--http", ADDRESSES[0])
    further = volume.add("further")
    held = Held(further / "held", volume.point / "held")
    volume.refuses("No such file", "--binary", HERE / "missing")
    volume.refuses("exited", "--binary", script("exits", "exit 1"))
    volume.refuses("did not respond", "--binary", script("hangs", "sleep 600"), "--timeout", "1s")
    accept = "read -r line; [ $1 = --take-over ] || exec echo '{\"Ok\":null}' >&0\n"
    Path("unconfirmed.py").write_text(UNCONFIRMED)
    for body in ["kill -KILL $$", f'cd {HERE}; python3 unconfirmed.py "$line" "$BINARY" "$@"']:
        volume.fails_to_restart("the old binary goes on", "--binary", script("late", accept + body))
    assert "Ok" in Path("report").read_text()
    volume.fails_to_restart("goes on", "--binary", script("late", accept + "sleep 600"), "--timeout", "5s")
    volume.restart()
    held.check()
    volume.finish(further)


def lets_only_the_owner_choose_the_binary():
    volume = Volume().mount()
    tokens = {}
    for level in ["admin", "operator"]:
        volume.run("user", "add", f"an-{level}", "--level", level)
        tokens[level] = {**os.environ, "NEXUS_TOKEN": volume.run("token", "create", f"an-{level}").strip()}
    wrapper = script("wrapper", 'exec "$BINARY" "$@"')
    volume.refuses("needs the level", env=tokens["operator"])
    volume.refuses("may choose its binary", "--binary", wrapper, env=tokens["admin"])
    volume.refuses("inside a Nexus mount", "--binary", shutil.copy(wrapper, volume.point))
    volume.restart("--binary", wrapper)
    volume.restart(env=tokens["admin"])
    wrapper.chmod(0o777)
    volume.refuses("another user can change it", env=tokens["admin"])
    volume.finish()


def refuses_transport(transport):
    volume = Volume().mount(transport=transport)
    volume.refuses(f"uses the {transport} transport")
    (volume.point / "file").write_text("still served")
    volume.finish()


def is_refused_over_io_uring():
    refuses_transport("io_uring")


def is_refused_for_what_it_cannot_carry_over():
    refuses_transport("fuser")
    volatile = Volume("volatile").mount("--metastore", "memory")
    volatile.refuses("in memory")
    nexus("umount", volatile.point)
    volume = Volume().mount()
    words = ["run", "--agent", "idle", "--read", volume.point, "--", "sh", "-c", "echo ready; read line"]
    run = spawn(os.environ["BINARY"], *words, cwd=volume.point, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert run.stdout.readline() == "ready\n"
    volume.run("agent", "suspend", "idle")
    volume.refuses("has lost its rights")
    run.communicate("\n")
    further = volume.add("further")
    nexus("umount", volume.point)
    wait_until("the first mount has ended", lambda: len(volume.status()["mounts"]) == 1)
    volume.refuses("first mount")
    nexus("umount", further)


def works_for_an_ordinary_user():
    subprocess.run(["unshare", "--mount", "sh", "-ec", AS_USER], check=True)


def works_under_a_supervisor_that_mounts_again_after_a_crash():
    original, installed = os.environ["BINARY"], HERE / "nexus-fuse"
    os.environ["BINARY"] = str(shutil.copy(original, installed))
    volume = Volume().mount("--supervise")
    supervisor = process_state(volume.pid())[1]
    assert "leave out --supervise" in command("mount", HERE / "further", "--data", volume.data, "--supervise").stderr
    os.replace(shutil.copy(original, "upgrade"), installed)
    for _ in range(2):
        fd = os.open(volume.point / "file", os.O_RDWR | os.O_CREAT | os.O_APPEND)
        volume.restart()
        os.write(fd, b"x")
        killed = volume.pid()
        assert installed.samefile(f"/proc/{killed}/exe")
        os.kill(killed, signal.SIGKILL)
        wait_until("another daemon starts", lambda killed=killed: volume.pid() != killed)
        wait_until("it responds", lambda: command("gc", "-n", volume.data).returncode == 0)
        assert fails(errno.ENOTCONN, os.write, fd, b"y")
        assert process_state(volume.pid())[1] == supervisor and len(mount_points()) == 1
        assert installed.samefile(f"/proc/{volume.pid()}/exe")
    assert (volume.point / "file").read_text() == "xx"
    volume.finish()
    wait_until("the supervisor exits", lambda: process_state(supervisor)[0] == "Z")

    words = ["mount", "-f", "--supervise", volume.point, "--data", volume.data]
    foreground = spawn(installed, *words, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert "mounted at" in foreground.stdout.readline()
    foreground.terminate()
    assert "the daemon is exiting" in foreground.communicate()[1] and foreground.returncode == 0


def works_with_content_in_a_bucket():
    url, flags = os.environ["BUCKET"], ["--endpoint", os.environ["ENDPOINT"], "--region", "us-east-1"]
    key = HERE / "key"
    key.write_text(os.urandom(32).hex())
    hold_and_restart("--store", url, "--store-key", key, *flags)
    volume = Volume().mount()
    key.rename("moved")
    volume.refuses("can't be read")
    os.rename("moved", key)
    volume.restart()
    volume.finish()


def frees_unlinked_files_once_they_are_closed():
    volume = Volume().mount()
    further = volume.add("further")
    before = volume.status()["zones"][0]["inodes"]
    files = [os.open(top, os.O_RDWR | os.O_TMPFILE) for top in [volume.point, further]]
    volume.restart()
    volume.run("gc")
    assert volume.status()["zones"][0]["inodes"] == before + 2
    for fd in files:
        os.close(fd)
    wait_until("they are freed", lambda: volume.status()["zones"][0]["inodes"] == before)
    volume.finish(further)


def goes_unnoticed_under_load(times=4):
    volume = Volume().mount()
    descriptors = len(os.listdir(f"/proc/{volume.pid()}/fd"))
    restart_under_load(volume, volume.point / "plain", times)
    volume.restart()
    assert len(os.listdir(f"/proc/{volume.pid()}/fd")) < descriptors + 50
    volume.finish()


def goes_unnoticed_a_hundred_times():
    goes_unnoticed_under_load(100)


def goes_unnoticed_in_zones_and_further_mounts():
    volume = with_zone()
    others = share(volume, 2)
    held = Held(volume.point / "z/held", others[0].point / "z/held")
    restart_under_load(volume, volume.point / "z/zone", 20)
    further = volume.add("further")
    restart_under_load(volume, further / "further", 20)
    held.check()
    volume.finish(further)
    for node in others:
        node.finish()


run_case(globals())
