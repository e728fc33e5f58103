"""The life cycle of a workspace, with sandboxes on the files of a server."""

import os
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed

import pytest
from polling import wait_until
from sandbox_support import REPOSITORY, fork, processes, wait_for_exit

import nexusfs
from nexusfs import NexusError, Sandbox

GIT = "git -c user.name=Ann -c user.email=ann@example.invalid"


def test_the_guide_prints_what_it_shows(hub, server, project):
    def blocks(language):
        guide = (REPOSITORY / "docs/guide/python-workspaces.md").read_text()
        return "".join(re.findall(rf"^```{language}\n(.*?)^```$", guide, re.DOTALL | re.MULTILINE))

    hub.mkdir("app")
    program = [sys.executable, "-c", blocks("python").replace("hub:7421", server.address)]
    assert subprocess.check_output(program, env={**os.environ, "NEXUS_TOKEN": server.token}, text=True) == blocks(
        "text"
    )


def test_limits_hold_and_unmerged_work_stays(hub, server, home):
    workspace, box = fork(hub, server, "limits", ttl=3600, quota="1M")
    with box:
        assert "nxs" not in box.exec("env; cat /proc/*/environ").stdout + str(processes(home))
        assert not box.exec("dd if=/dev/zero of=large bs=1M count=3 conv=fsync").ok
        before = workspace.status().expires
        workspace.set_limits(ttl="2h", quota="1G")
        assert workspace.status().expires > before
        box.exec("dd if=/dev/zero of=large bs=1M count=3 conv=fsync; mkdir limits; touch x limits/x").check()
        for call in box.checkpoint, box.diff, box.undo, box.log, box.merge:
            with pytest.raises(NexusError, match="workspace"):
                call()
    assert [change.path for change in workspace.diff(paths="limits/x").changes][-1] == "limits/x"
    with pytest.raises(NexusError, match="unmerged.*discard=True"):
        workspace.remove()
    hub.write_text("limits/x", "ours")
    with pytest.raises(nexusfs.MergeConflictError):
        workspace.merge()
    workspace.remove(discard=True)
    with pytest.raises(FileNotFoundError):
        hub.workspace("limits")


def test_a_cut_file_is_named_before_and_by_a_merge(hub, server):
    workspace, box = fork(hub, server, "cut")
    with box:
        box.write_text("whole", "text")
        assert workspace.status().half_written is None
        for name in "first", "second":
            assert not box.exec(f"exec 3>{name}; echo half >&3; kill -9 $$").ok
    status = workspace.status()
    assert status.incomplete is None and status.half_written.startswith('"first", "second" may')
    with pytest.warns(nexusfs.HalfWrittenWarning, match='"first" may') as warned:
        workspace.merge(paths="first")
    assert warned[0].filename == __file__
    with pytest.warns(nexusfs.HalfWrittenWarning, match='"second" may'):
        hub.merge("cut")
    assert workspace.status().half_written is None
    workspace.remove()


def test_a_workspace_can_have_a_home_of_its_own(hub, server):
    def visits(workspace, own_home):
        token = workspace.create_token("homes")
        with Sandbox(server=server.address, token=token, preset="shell", own_home=own_home) as box:
            script = "mkdir -p ~/.cache; for file in ~/.visits ~/.cache/visits; do echo >>$file; wc -l <$file; done"
            return set(box.exec(script).check().stdout.split())

    hub.mkdir("homes")
    first, second = (hub.create_workspace("homes", name) for name in ("home-1", "home-2"))
    assert visits(first, own_home=False) == {"1"}
    assert visits(first, own_home=True) == {"1"}
    assert visits(first, own_home=True) == {"2"}
    assert visits(second, own_home=False) == {"2"}
    first.remove()
    assert visits(hub.create_workspace("homes", "home-1"), own_home=True) == {"1"}
    with pytest.raises(NexusError, match="needs a branch"):
        Sandbox("homes", server=server.address, token=server.token, own_home=True).start()


def test_live_files_have_an_undo_and_commits_are_merged(hub, server):
    hub.mkdir("repo")
    with Sandbox("repo", server=server.address, token=server.token, at="/srv/hub") as live:
        live.exec(f"git init -q --template= && {GIT} commit -q --allow-empty -m first").check()
        step = live.checkpoint()
        live.exec("touch a b").check()
        attached = Sandbox.attach(live.name, token=server.token)
        assert [change.path for change in attached.diff(step, paths="a").changes] == ["a"]
        assert live.log(path="b")
        live.undo(step)
        assert hub.listdir("repo") == [".git"]
    workspace, box = fork(hub, server, "repo")
    with box:
        commit = box.exec(f"{GIT} commit -q --allow-empty -m second && git rev-parse HEAD").check().stdout
    (merged,) = workspace.merge_commits()
    assert hub.read_text(f"repo/.git/{merged.ref}") == commit == f"{merged.commit}\n"
    workspace.remove()


def test_ignored_and_staged_content_is_not_removed_unasked(hub, server):
    workspace, box = fork(hub, server, "ignoring")
    with box:
        box.exec("echo '*.csv' >.gitignore; echo 1 >result.csv").check()
    workspace.merge()
    with pytest.raises(NexusError, match="result.csv.*discard_ignored=True"):
        workspace.remove()
    workspace.merge(paths="result.csv")
    workspace.remove()

    workspace, box = fork(hub, server, "staging")
    with box:
        box.exec("git init -q --template= && echo 1 >draft && git add draft && rm draft").check()
    with pytest.raises(NexusError, match="staged.*discard=True"):
        workspace.remove(discard_ignored=True)
    workspace.remove(discard=True)


def test_close_reports_that_the_files_were_lost(hub, server):
    _, box = fork(hub, server, "revoked")
    box.start()
    for line in server.command("token", "ls", "agent:revoked").splitlines()[1:]:
        server.command("token", "revoke", line.split()[0])
    wait_until(
        "the sandbox loses access",
        lambda: "agent:revoked" not in server.command("status") and not box.exec("sync /work", cwd="/").ok,
    )
    with pytest.raises(NexusError, match="lost"):
        box.close()
    assert box.summary.state == "interrupted" and "lost" in box.summary.notes[0]


def test_a_killed_sandbox_leaves_its_workspace_incomplete_after_its_lease(hub, server, home):
    workspace, box = fork(hub, server, "killed")
    box.start().exec("echo work >kept; sync kept; while echo more >>busy; do :; done &").check()
    keeper = min(pid for pid, words in processes(home).items() if re.match(f"nexus-sandbox .*{box.name}", words))
    os.kill(keeper, signal.SIGKILL)
    wait_for_exit(keeper)
    with pytest.raises(NexusError, match="may be lost"):
        box.close()
    assert workspace.status().incomplete
    wait_until("the client answers", lambda: "does not answer" not in workspace.status().incomplete)
    with pytest.raises(NexusError, match="accept_incomplete=True"):
        workspace.merge()
    workspace.merge(accept_incomplete=True)
    assert hub.read_text("killed/kept") == "work\n"


@pytest.mark.parametrize("user", ["sandbox", "connection"])
def test_an_idle_program_is_warned_before_the_expiry_and_keeps_its_work(hub, server, user, recwarn):
    workspace, box = fork(hub, server, f"expiring-{user}", ttl="1h")
    with box if user == "sandbox" else hub.open_branch(workspace.name) as files:
        files.write_text("work", "kept")
        workspace.set_limits(ttl="10m")
        wait_until(
            "the expiry is announced", lambda: any("within 15 minutes" in str(issued.message) for issued in recwarn)
        )
        with pytest.warns(nexusfs.ExpiryWarning):
            Sandbox.attach(box.name) if user == "sandbox" else hub.open_branch(workspace.name).close()
    workspace.set_limits(ttl=1)
    wait_until("the workspace expires", lambda: workspace.status().expired)
    assert "+kept" in str(workspace.diff())
    workspace.set_limits(ttl="none")
    assert not workspace.status().expired


def test_a_workspace_is_not_mistaken_for_a_new_one_of_its_name(hub, server):
    old, _ = fork(hub, server, "retried")
    old.set_limits(ttl=1)
    wait_until("the old workspace expires", lambda: old.status().expired)
    new = hub.create_workspace("retried", "retried")
    for call in old.diff, old.log, old.merge, old.merge_commits, old.remove, lambda: old.create_token("retried"):
        with pytest.raises(FileNotFoundError, match="taken the name"):
            call()
    new.remove()
    hub.create_workspace("retried", "retried")
    with pytest.raises(FileNotFoundError):
        new.remove(discard=True)


def test_a_token_without_a_server_is_refused(project):
    with pytest.raises(ValueError, match="need server"):
        Sandbox(project, token="token")


@pytest.mark.parametrize("count", [4, 30], ids=["four", "thirty"])
def test_life_cycles_at_once(hub, server, project, count):
    top = f"fleet{count}"
    hub.mkdir(top)
    together = threading.Barrier(count, timeout=300)

    def life_cycle(name):
        workspace = hub.create_workspace(top, name, ttl="1h", quota="1G")
        together.wait()
        with Sandbox(server=server.address, token=workspace.create_token(top), options="delegate") as box:
            box.upload_tree(project, name)
            together.wait()
            Sandbox.attach(box.name).write_text(f"{name}/result", name)
        assert f"+{name}" in str(workspace.diff())
        assert [event.path for event in workspace.log(ops="mkdir")] == [f"/{top}/{name}"]
        assert workspace.status().incomplete is None
        together.wait()
        workspace.merge()
        workspace.remove()

    names = [f"{top}-{index}" for index in range(count)]
    with ThreadPoolExecutor(count) as pool:
        try:
            for done in as_completed(pool.submit(life_cycle, name) for name in names):
                done.result()
        finally:
            together.abort()
    assert [hub.read_text(f"{top}/{name}/result") for name in names] == names
    assert not {branch.name for branch in hub.branches()} & set(names)
