"""The tests of `nexus-fuse csi` through its socket. The argument names one."""

import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import kubelet
from kubelet import TIMEOUT_SECONDS, Code, Pod, branches, call, encode, metric, nexus
from polling import wait_until

CLONE_FILES = 0x400
TASK = {"branchOf": "/app", "branch": "task"}
Server = subprocess.Popen[bytes]


def test_registration(_: Server) -> None:
    driver = kubelet.start_driver("--node", "one")
    name = "csi.nexusfs"
    authority = urllib.parse.quote(str(kubelet.SOCKET), safe="@")
    info = call("pluginregistration.Registration/GetInfo", authority=authority).expect()
    assert info == encode(1, "CSIPlugin") + encode(2, name) + encode(3, str(kubelet.SOCKET)) + encode(4, "1.0.0")
    assert call("csi.v1.Identity/GetPluginInfo").expect().startswith(encode(1, name))
    assert call("csi.v1.Node/NodeGetInfo").expect() == encode(1, "one")
    for method in "Identity/Probe", "Identity/GetPluginCapabilities":
        assert call(f"csi.v1.{method}").expect() == b""
    assert call("csi.v1.Node/NodeGetCapabilities").expect() == encode(1, encode(1, encode(1, 6)))
    call("csi.v1.Controller/CreateVolume").expect(Code.UNIMPLEMENTED)
    call("pluginregistration.Registration/NotifyRegistrationStatus", encode(2, "no such node")).expect()
    wait_until("the refusal is logged", lambda: "no such node" in Path("driver.log").read_text(), TIMEOUT_SECONDS)
    assert kubelet.http("/healthz") == "ok" and "not_registered" in kubelet.http("/readyz")
    call("pluginregistration.Registration/NotifyRegistrationStatus", encode(1, True)).expect()
    wait_until("the driver is ready", lambda: kubelet.http("/readyz") == "ready", TIMEOUT_SECONDS)
    subprocess.run(["promtool", "check", "metrics"], input=kubelet.http("/metrics") + "\n", text=True, check=True)
    second = subprocess.run(driver.args, capture_output=True, text=True, check=False)
    assert second.returncode == 1 and "another driver" in second.stderr, second
    driver.terminate()
    assert driver.wait() == 0 and not kubelet.SOCKET.exists()


def test_kinds(_: Server) -> None:
    kubelet.start_driver()
    nexus("snapshot create /app old")
    nexus("branch create /app made")
    new = Pod("new", {"branchOf": "/app/", "quota": "1Mi", "ttl": "1h"})
    existing = Pod("existing", {"branch": "made"}, nexus("token create agent:worker --branch made"))
    snapshot = Pod("snapshot", {"snapshot": "old"})
    shared = Pod("shared", {"directory": "/app"})
    for pod in new, existing, snapshot, shared:
        pod.publish().expect()
    assert all("nosuid,nodev" in line for line in kubelet.mounts())
    new.run("echo new >>base; echo new >docs/new; if head -c 4M /dev/zero >large; then exit 1; fi; rm large")
    existing.run("echo existing >existing")
    shared.run("echo shared >docs/shared")
    assert snapshot.run("cat base; ls docs; ! touch file") == "base"

    earlier = Pod("earlier", {"branchOf": "/app", "snapshot": "old", "directory": "/docs", "delegate": "false"})
    earlier.publish().expect()
    assert earlier.run("touch own; ls") == "own"
    reader = Pod("reader", {"directory": "/app/docs"})
    for read_only in encode(6, True), encode(5, encode(3, encode(1, 3))), encode(5, encode(2, encode(2, "ro"))):
        reader.publish(read_only).expect()
        assert reader.run("cat shared; ! touch file") == "shared"
        reader.unpublish().expect()
    assert metric("volumes") == 5
    for pod in new, existing, snapshot, shared, earlier:
        pod.unpublish().expect()
    [name] = [name for name, branch in branches().items() if name.startswith("team.new.") and branch["expires"]]
    nexus(f"merge {name}")
    nexus("merge made")
    assert nexus("cat /app/base /app/docs/new /app/existing").split() == ["base", "new", "new", "existing"]


def test_refusals(_: Server) -> None:
    kubelet.start_driver()
    malformed = [
        {},
        {"branch": ""},
        {"branch": "task,suid"},
        {"branch": "task\\"},
        {"branch": "a\nb"},
        {"snapshot": '"old'},
        {"branch": "task", "snapshot": "old"},
        {"branch": "task", "quota": "1G"},
        {"directory": "/app,cache_dir=/run/cache"},
        {"directory": "/app/../private"},
        {"directory": "app"},
        {"directory": "/app", "delegate": "true"},
        {"branchOf": "/app", "csi.storage.k8s.io/pod.name": "a,dev"},
        TASK | {"server": kubelet.SERVER},
        TASK | {"uid": "root"},
        TASK | {"gid": "0,dev"},
        TASK | {"ttl": "soon"},
        TASK | {"quota": "lots"},
        TASK | {"delegate": "yes"},
        TASK | {"branch": "x" * 5000},
        TASK | {"branch": "a/b"},
    ]
    for attributes in malformed:
        reply = Pod("pod", attributes).publish()
        assert reply.code == Code.INVALID_ARGUMENT, (attributes, reply)
    pod = Pod("pod", TASK)
    for target in "", "/run/elsewhere", f"{kubelet.KUBELET}/pods", f"{kubelet.KUBELET}/pods/../elsewhere":
        pod.publish(encode(4, target)).expect(Code.INVALID_ARGUMENT, "target")
        pod.unpublish(encode(2, target)).expect(Code.INVALID_ARGUMENT, "target")
    pod.publish(encode(1, "")).expect(Code.INVALID_ARGUMENT, "volume id")
    pod.publish(encode(5, encode(2, encode(2, "suid")))).expect(Code.INVALID_ARGUMENT, "mountOptions")
    block = encode(1, "volume") + encode(4, str(pod.target)) + encode(5, encode(1, b""))
    call("csi.v1.Node/NodePublishVolume", block).expect(Code.INVALID_ARGUMENT, "file system")
    Pod("pod", TASK, "").publish().expect(Code.INVALID_ARGUMENT, "nodePublishSecretRef")
    for attributes in {"branchOf": "/private"}, {"directory": "/private"}, {"branch": "none"}, {"snapshot": "none"}:
        reply = Pod("pod", attributes).publish()
        assert reply.code in (Code.NOT_FOUND, Code.PERMISSION_DENIED), (attributes, reply)
    Pod("pod", {"directory": "/private"}).publish().expect(Code.PERMISSION_DENIED, "needs a grant")
    assert not branches()
    nexus("branch create /app task")
    pod.publish().expect(Code.FAILED_PRECONDITION, "the name is taken")
    assert metric("failed_calls_total") > len(malformed)


def test_repeats(_: Server) -> None:
    kubelet.start_driver()
    pods = [Pod(name, {"branchOf": "/app"}) for name in "abc"]
    with ThreadPoolExecutor(9) as pool:
        # The second round finds its branches, although they have used up the server's limit.
        for text in "x", "xx":
            replies = list(pool.map(Pod.publish, pods * 3))
            assert len(kubelet.mounts()) == len(branches()) == 3, replies
            pods[0].publish().expect()
            pods[0].publish(encode(6, True)).expect(Code.ALREADY_EXISTS)
            pods[0].unpublish(encode(1, "another")).expect(Code.NOT_FOUND)
            assert [pod.run("printf x >>file; cat file") for pod in pods] == [text] * 3
            replies += pool.map(Pod.unpublish, pods * 3)
            assert {reply.code for reply in replies} <= {Code.OK, Code.ABORTED}, replies
            kubelet.assert_clean()
    pods[0].unpublish().expect()


def test_tokens(_: Server) -> None:
    kubelet.start_driver("--log", "trace")
    first = json.loads(nexus("token create pods --json"))
    secret = first["secret"]
    pod = Pod("pod", {"directory": "/app"}, secret)
    pod.publish().expect()
    Pod("other", TASK, f"{secret} more").publish().expect(Code.INVALID_ARGUMENT, "invalid token")
    Pod("other", TASK | {"token": secret}).publish().expect(Code.INVALID_ARGUMENT, "unknown volume attribute")
    [state] = kubelet.STATE.iterdir()
    pod.run(f"! cat {state}/token")
    Pod("pod", pod.attributes).publish().expect()
    nexus(f"token revoke {first['token']['id']}")
    wait_until("the pod can read", lambda: pod.can_read("base"), TIMEOUT_SECONDS)
    Pod("other", TASK, secret).publish().expect(Code.PERMISSION_DENIED, "revoked")
    seen = [*kubelet.processes("cmdline").values(), *kubelet.processes("environ").values()]
    seen += [path.read_bytes() for path in (Path("driver.log"), Path("/proc/mounts"), *state.iterdir())]
    assert not any(secret.encode() in text for text in seen)
    pod.unpublish().expect()


def test_cgroup(_: Server) -> None:
    own = Path("/proc/self/cgroup").read_text().split("0::")[1].strip()
    hierarchy = kubelet.output("findmnt", "-nft", "cgroup2", "-o", "TARGET")
    top = Path(tempfile.mkdtemp(prefix="nexus-test-", dir=hierarchy + own))
    container = top / "container"
    try:
        container.mkdir()
        driver = kubelet.start_driver("--cgroups", str(top))
        (container / "cgroup.procs").write_text(str(driver.pid))
        pod = Pod("pod", TASK)
        pod.publish().expect()
        with open(pod.target / "file", "wb", buffering=0) as file:
            file.write(b"before ")
            (container / "cgroup.kill").write_text("1")
            driver.wait()
            kubelet.start_driver("--cgroups", str(top))
            pod.publish().expect()
            file.write(b"after")
        pod.unpublish().expect()
        assert nexus("cat --branch task /file") == "before after"
    finally:
        (top / "cgroup.kill").write_text("1")
        wait_until("the cgroup is empty", lambda: "populated 0" in (top / "cgroup.events").read_text(), TIMEOUT_SECONDS)
        kubelet.output("find", str(top), "-depth", "-type", "d", "-delete")


def kill_daemons(how: signal.Signals = signal.SIGKILL) -> None:
    for pid in kubelet.daemons():
        os.kill(pid, how)
    wait_until("all volumes are dead", lambda: metric("dead_volumes") == metric("volumes"), TIMEOUT_SECONDS)


def test_crashes(_: Server) -> None:
    driver = kubelet.start_driver()
    pod = Pod("pod", {"branchOf": "/app", "delegate": "false"})
    pod.publish().expect()
    pod.run("echo kept >file")
    kill_daemons()
    pod.publish().expect()
    assert pod.run("cat file") == "kept" and len(kubelet.mounts()) == 1
    assert "has died" in Path("driver.log").read_text() and metric("remounts_total") == 1

    deleted = Pod("deleted", {"directory": "/app"})
    deleted.publish().expect()
    # A reboot leaves only the targets.
    kill_daemons()
    driver.kill()
    driver.wait()
    kubelet.output("umount", "--internal-only", "--lazy", str(pod.target), str(deleted.target))
    shutil.rmtree(kubelet.STATE)
    assert len(list(Path("/run/nexus-remote").iterdir())) == 2
    shutil.rmtree("/run/nexus-remote")
    driver = kubelet.start_driver()
    deleted.unpublish().expect()
    pod.publish().expect()
    assert pod.run("cat file") == "kept" and len(branches()) == 1
    kill_daemons()
    pod.unpublish().expect()

    # An administrator removes a volume while no driver runs.
    pod.publish().expect()
    driver.kill()
    driver.wait()
    kubelet.output("umount", "--internal-only", "--lazy", str(pod.target))
    pod.target.rmdir()
    wait_until("all daemons exit", lambda: not kubelet.daemons(), TIMEOUT_SECONDS)
    kubelet.start_driver()


def test_bare_target(_: Server) -> None:
    kubelet.start_driver()
    pod = Pod("pod", TASK)
    pod.publish().expect()
    pod.run("echo kept >file")
    kill_daemons(signal.SIGTERM)
    kubelet.output("sh", "-c", f"! touch {pod.target}/stray")
    pod.publish().expect()
    assert pod.run("cat file") == "kept" and metric("losses_total") == 1

    kubelet.output("umount", "--internal-only", "--lazy", str(pod.target))
    wait_until("a volume is dead", lambda: metric("dead_volumes"), TIMEOUT_SECONDS)
    (pod.target / "stray").touch()
    assert "not empty" in pod.publish().message
    for _attempt in range(2):
        pod.unpublish().expect(Code.DATA_LOSS, "move them")
    assert metric("losses_total") == 2
    (pod.target / "stray").unlink()
    pod.unpublish().expect()


def test_removed_branch(_: Server) -> None:
    kubelet.start_driver()
    pod = Pod("pod", TASK | {"delegate": "false"})
    pod.publish().expect()
    kill_daemons(signal.SIGTERM)
    nexus("branch rm task")
    for _attempt in range(2):
        pod.publish().expect(Code.PERMISSION_DENIED, "no branch")
    assert not branches() and metric("remounts_total") == 0
    pod.unpublish().expect()


def test_settings(_: Server) -> None:
    kubelet.start_driver("--max-volumes", "1")
    for ids, fs_group, owner in ({}, "7", "7:7"), ({"uid": "5"}, "7", "5:7"), ({"uid": "5"}, "", "5:5"):
        pod = Pod("pod", TASK | {"ttl": "10m"} | ids)
        for _attempt in range(2):
            pod.publish(encode(5, encode(2, encode(3, fs_group)))).expect()
        assert pod.run("stat -c %u:%g base") == owner and metric("warned_volumes") == 1
        Pod("more", {"branchOf": "/app"}).publish().expect(Code.RESOURCE_EXHAUSTED, "--max-volumes")
        pod.unpublish().expect()
    assert len(branches()) == 1


def test_fs_group(_: Server) -> None:
    kubelet.start_driver()
    work = "chmod 644 base; echo more >>base; cp -p base copy; git init -q --template=; git add base; stat -c %u:%g copy"
    for attributes in TASK, {"directory": "/app"}:
        pod = Pod("pod", attributes)
        pod.publish(encode(5, encode(2, encode(3, "2000")))).expect()
        if attributes is TASK:
            pod.run("chown -R 1000:1000 .; ls -l", uid=0)
        assert pod.run(work, uid=1000, group=2000) == "1000:2000"
        assert pod.run("stat -c %a base", uid=1000, group=2000) == "644"
        assert pod.run(work, uid=1001, group=2000) == "1001:2000"
        assert pod.run(work, uid=1000, group=2000) == "1000:2000"
        with ThreadPoolExecutor() as pool:
            appends = [pool.submit(pod.run, "for n in $(seq 100); do echo >>log; done", uid, 2000) for uid in (1000, 1001)]
        assert [done.result() for done in appends] == ["", ""] and pod.run("wc -l <log") == "200"
        assert pod.run("touch base new 2>&1 || true", uid=1002).count("Permission denied") == 2
        pod.unpublish().expect()


def test_eviction(_: Server) -> None:
    kubelet.start_driver()
    pod = Pod("pod", TASK)
    pod.publish().expect()
    for name, handler in ("killed", "-"), ("caught", "'exit 143'"), ("finished", "'exit 0'"):
        script = f"trap {handler} TERM; exec 3>{name}; echo half >&3; kill $$"
        subprocess.run(["sh", "-c", script], cwd=pod.target, check=False)
    pod.unpublish().expect()
    (note,) = json.loads(nexus("merge task --json"))["notes"]
    assert note.startswith('"caught", "killed" may be half written: '), note


def test_unconfirmed_end(server: Server) -> None:
    kubelet.start_driver("--server-timeout", "1s")
    pod = Pod("pod", TASK)
    pod.publish().expect()
    (pod.target / "dir").mkdir()
    # This waits for the server, which then has all changes, but does not know that for another second.
    os.setxattr(pod.target / "dir", "user.note", b"")
    server.kill()
    server.wait()
    first = pod.unpublish()
    pod.unpublish().expect(first.code)
    kubelet.start_server()
    wait_until("the volume is unpublished", lambda: pod.unpublish().code == Code.OK, TIMEOUT_SECONDS)
    nexus("merge task")


def write_unsent(pod: Pod, server: Server) -> None:
    """Makes a write succeed that the server, which is killed, has never seen."""
    pod.publish().expect()
    with open(pod.target / "file", "wb", buffering=0) as file:
        file.write(b"sent ")
        server.send_signal(signal.SIGSTOP)
        os.waitpid(server.pid, os.WUNTRACED)
        file.write(b"unsent")
    server.kill()
    server.wait()


def test_outage(server: Server) -> None:
    driver = kubelet.start_driver("--server-timeout", "2s")
    idle = Pod("idle", {"branchOf": "/app"})
    idle.publish().expect()
    pod = Pod("pod", TASK)
    write_unsent(pod, server)
    Pod("late", TASK).publish().expect(Code.UNAVAILABLE)
    idle.publish().expect()
    idle.unpublish().expect()
    pod.unpublish().expect(Code.UNAVAILABLE, "stays mounted")
    driver.terminate()
    driver.wait()
    kubelet.start_driver()
    assert metric("draining_volumes") == 1
    kubelet.start_server()
    wait_until("the volume is unpublished", lambda: pod.unpublish().code == Code.OK, TIMEOUT_SECONDS)
    assert metric("losses_total") == 0
    nexus("merge task")
    assert nexus("cat /app/file") == "sent unsent"


def test_server_stops(server: Server) -> None:
    kubelet.start_driver()
    pods = [Pod("branch", TASK), Pod("shared", {"directory": "/app"})]
    rounds = {pod.name: 0 for pod in pods}
    done = threading.Event()

    def work(pod: Pod) -> None:
        """Makes changes that must not be made twice."""
        # The next server must not inherit this thread's open file: closing it before exec would wait for that server.
        assert ctypes.CDLL(None).unshare(CLONE_FILES) == 0
        while not done.is_set():
            (pod.target / "dir").mkdir()
            (pod.target / "dir").rename(pod.target / "docs/dir")
            (pod.target / "docs/dir").rmdir()
            with open(pod.target / "log", "ab") as log:
                log.write(b"x")
            rounds[pod.name] += 1

    def await_progress() -> None:
        before = dict(rounds)
        wait_until(
            "each worker makes progress",
            lambda: all(rounds[name] > before[name] + 1 for name in rounds) or any(w.done() for w in workers),
            TIMEOUT_SECONDS,
        )

    for pod in pods:
        pod.publish().expect()
    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(work, pod) for pod in pods]
        try:
            for _ in range(3):
                await_progress()
                server.terminate()
                server.wait()
                server = kubelet.start_server()
            await_progress()
        finally:
            done.set()
    for pod, worker in zip(pods, workers, strict=True):
        worker.result()
        assert pod.run("cat log") == "x" * rounds[pod.name]
        pod.unpublish().expect()
    assert not branches()["task"]["incomplete"]


def test_losses(server: Server) -> None:
    kubelet.start_driver("--server-timeout", "2s", "--drain-timeout", "1s")
    killed = Pod("killed", {"branchOf": "/app"})
    killed.publish().expect()
    kill_daemons()
    killed.unpublish().expect(Code.DATA_LOSS, "has died")
    killed.unpublish().expect()

    pod = Pod("pod", TASK)
    write_unsent(pod, server)
    while (reply := pod.unpublish()).code == Code.UNAVAILABLE:
        pass
    reply.expect(Code.DATA_LOSS, "--drain-timeout")
    pod.unpublish().expect()
    assert metric("losses_total") == 2 and "has logged" in Path("driver.log").read_text()
    kubelet.start_server()
    wait_until("the branch is incomplete", lambda: branches()["task"]["incomplete"], TIMEOUT_SECONDS)


def test_rights_end(_: Server) -> None:
    kubelet.start_driver()
    token = json.loads(nexus("token create pods --json"))
    revoked = Pod("revoked", {"branchOf": "/app"}, token["secret"])
    expired = Pod("expired", TASK)
    for pod in revoked, expired:
        pod.publish().expect()
        pod.run("echo work >file")
    # This waits for the changes.
    for name in branches():
        nexus(f"diff {name}")
    nexus(f"token revoke {token['token']['id']}")
    nexus("branch set task --ttl 1s")
    wait_until(
        "both pods lose access", lambda: not revoked.can_read("file") and not expired.can_read("file"), TIMEOUT_SECONDS
    )
    for pod in revoked, expired:
        pod.unpublish().expect()
    expired.publish().expect(Code.FAILED_PRECONDITION, "expired")


def test_copies(_: Server) -> None:
    kubelet.start_driver()
    pod = Pod("pod", TASK)
    pod.publish().expect()
    pod.run("echo work >file")
    holder = subprocess.Popen(["unshare", "--mount", "sh", "-c", "echo; exec sleep 1d"], stdout=subprocess.PIPE)
    assert holder.stdout and holder.stdout.readline()
    pod.unpublish().expect()
    nexus("merge task")
    assert nexus("cat /app/file") == "work"


try:
    globals()[f"test_{sys.argv[1]}"](kubelet.set_up())
    kubelet.assert_clean()
except BaseException:
    for log in [*Path().glob("*.log"), *kubelet.STATE.glob("*/log")]:
        print(f"{log}:", *log.read_text().splitlines()[-10:], sep="\n  ")
    raise
