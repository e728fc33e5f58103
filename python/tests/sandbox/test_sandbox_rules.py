"""A sandbox's keywords reach the command as they were meant."""

import re
import socket
import subprocess

import pytest

from nexusfs import NexusError, Sandbox
from nexusfs.sandbox import Rules, SandboxWarning, _command, _rules


def connects(box, server):
    return box.exec(["bash", "-c", f": </dev/tcp/127.0.0.1/{server.getsockname()[1]}"]).ok


def test_every_rule_is_a_flag_of_run():
    assert set(Rules.__annotations__) == set(_rules._FLAGS)
    usage = subprocess.run([_command.find_program(), "run", "--help"], capture_output=True, text=True, check=True)
    known = set(re.findall(r"^ +(?:-., )?(--[a-z-]+)", usage.stdout, re.MULTILINE))
    used = {flag.partition("=")[0] for flag in _rules.flags({**dict.fromkeys(_rules._FLAGS, "1"), "env": {"A": "1"}})}
    assert len(used) == len(_rules._FLAGS) - 1, "only the token has no flag"
    assert used <= known


def test_a_misspelt_rule_is_refused(project):
    with pytest.raises(TypeError, match="no rule 'allow_host'"):
        Sandbox(project, allow_host=["example.com"])


@pytest.mark.parametrize(
    ("rules", "code"), [({"memory": "much"}, "invalid_input"), ({"read": "/missing"}, "not_found")]
)
def test_a_refused_rule_raises_its_code(project, rules, code):
    with pytest.raises(NexusError) as raised:
        Sandbox(project, **rules).start()
    assert raised.value.code == code


def test_a_branch_cannot_be_named_like_a_flag(project):
    box = Sandbox(project, branch="--all")
    with pytest.raises(NexusError, match="--all"):
        box.start()
    with pytest.raises(NexusError, match="has not started"):
        box.merge()


def test_commands_and_reads_get_stand_ins_for_secrets(project):
    (project / "app.env").write_text("PAY_KEY=dummy-real-key\nPORT=3000\n")
    with Sandbox(project, secrets="PAY_KEY@api.example.test", mask="app.env", unmask="PORT", allow_hosts=[]) as box:
        stand_in = box.exec("printenv PAY_KEY").stdout
        assert stand_in.startswith("nexus-stand-in-")
        assert box.read_text("app.env") == f"PAY_KEY={stand_in}PORT=3000\n"


def test_a_doubtful_rule_is_a_warning(project):
    with pytest.warns(SandboxWarning, match="matches at every depth"), Sandbox(project, hide="./config.toml") as box:
        assert not box.exec("test -e config.toml").ok


def test_paths_patterns_and_variables_stay_text(project, scratch, monkeypatch):
    shown = scratch / "a b,$(c)"
    shown.write_text("shown")
    (project / "--nested").write_text("hidden")
    monkeypatch.chdir(scratch)
    monkeypatch.setenv("PASSED", "by name")
    monkeypatch.setenv("OTHER", "not passed")
    monkeypatch.setenv("NEXUS_SERVER", "not an address")
    with Sandbox(project, read=shown.name, hide="--nested", env={"SET": "'$x\n"}, pass_env="PASS*") as box:
        monkeypatch.setenv("HOME", str(scratch))
        assert box.read_text(shown) == "shown"
        assert not box.exec("test -e ./--nested").ok
        assert box.exec('printf %s "$SET|$PASSED|$OTHER"').stdout == "'$x\n|by name|"


def test_only_allowed_ports_are_reached(project):
    with socket.create_server(("127.0.0.1", 0)) as allowed, socket.create_server(("127.0.0.1", 0)) as other:
        with Sandbox(project, allow_local=[allowed.getsockname()[1]]) as box:
            assert connects(box, allowed)
            assert not connects(box, other)
        assert any(f"--allow-local {other.getsockname()[1]}" in note for note in box.summary.notes)
        assert allowed.getsockname()[1] in [event.data["port"] for event in box.log(ops="connect")]


@pytest.mark.parametrize(("rules", "is_open"), [({}, True), ({"allow_hosts": []}, False), ({"network": False}, False)])
def test_an_empty_list_of_hosts_closes_the_network(project, rules, is_open):
    with socket.create_server(("127.0.0.1", 0)) as server, Sandbox(project, **rules) as box:
        assert connects(box, server) == is_open


def test_limits_hold_and_are_reported(project):
    with Sandbox(project, memory=64 << 20, quota="1M", cpus=1.5, pids=100) as box:
        assert box.exec("head -c 200M /dev/zero | tail").exit_code == 137
        with pytest.raises(NexusError) as raised:
            box.write_bytes("large", bytes(4 << 20))
        assert raised.value.code == "quota_exceeded"
    assert any("memory" in note for note in box.summary.notes)


def test_the_command_beside_the_package_comes_before_path(scratch, monkeypatch):
    def install(directory):
        directory.mkdir(parents=True)
        (directory / "nexus-fuse").touch(0o755)
        return str(directory / "nexus-fuse")

    packages = scratch / "prefix/lib/python3.10/site-packages"
    monkeypatch.setattr(_command, "__file__", str(packages / "nexusfs/sandbox/_command.py"))
    monkeypatch.setenv("PATH", str(scratch / "path"))
    with pytest.raises(FileNotFoundError, match="neither installed"):
        _command.find_program()
    for directory in (scratch / "path", scratch / "prefix/bin", packages / "bin"):
        assert install(directory) == _command.find_program()
