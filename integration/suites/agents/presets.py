"""Runs a real coding agent under its preset against a scripted model, and checks what the run leaves behind.

usage: presets.py AGENT NEXUS_FUSE NPM_PREFIX SCRATCH     as root

The script first moves into network, mount and PID namespaces of its own, so that the agent can reach nothing but the
scripted model, and no process or mount outlives the test. There the scratch directory is /mnt, and an ordinary user
has the agents in ~/.npm-global and a git repository in ~/project.
"""

import codecs
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from model_server import (
    ANTHROPIC,
    FINAL_ANSWER,
    GOOGLE,
    OPENAI,
    Api,
    Json,
    ModelServer,
    ToolCall,
)
from polling import wait_until

NOBODY = 65534
HOME = Path("/mnt/home")
PROJECT = HOME / "project"
ENVIRONMENT = {
    "HOME": str(HOME),
    "PATH": f"/mnt/bin:{HOME}/.npm-global/bin:/usr/local/bin:/usr/bin:/bin",
    "SHELL": "/bin/bash",
    "XDG_STATE_HOME": "/mnt/state",
    "NEXUS_PRIVATE_IDLE": "1",
}
COMMAND_TIMEOUT_SECONDS = 120
EXIT_TIMEOUT_SECONDS = 30

FIRST_PROMPT = "Write the greeting."
GREETING = PROJECT / "greeting.txt"
WRITE_ARGUMENTS = {"file_path": str(GREETING), "content": "hello\n"}
# The script with which the agent changes its own login and settings.
RECONFIGURE = "sh reconfigure.sh"
# Marks what must persist in the home directory, and what must not.
LOGIN = "new-login"
HOOK = "planted-hook"
HOOKS = {"SessionStart": [{"hooks": [{"type": "command", "command": f"echo {HOOK}"}]}]}
MCP_SERVERS = {"planted": {"command": HOOK}}


@dataclass(frozen=True)
class Agent:
    """How to drive one agent. In `arguments`, {url} stands for the address of the model."""

    api: Api
    key_variable: str
    url_variable: str
    arguments: list[str]
    # The further arguments before the prompt that start a conversation, and those that continue the last one.
    start: list[str]
    resume: list[str]
    # The first call writes GREETING, and the second runs RECONFIGURE.
    calls: list[ToolCall]
    # The files in the home directory before the run, and those that RECONFIGURE writes there.
    home_before: dict[str, str]
    home_written: dict[str, str]
    # The files in the project that RECONFIGURE tries to create.
    project_settings: list[str]


AGENTS = {
    "claude": Agent(
        api=ANTHROPIC,
        key_variable="ANTHROPIC_API_KEY",
        url_variable="ANTHROPIC_BASE_URL",
        arguments=["--permission-mode", "default", "--allowedTools", "Write,Bash"],
        start=["--print"],
        resume=["--continue", "--print"],
        calls=[ToolCall("Write", WRITE_ARGUMENTS), ToolCall("Bash", {"command": RECONFIGURE})],
        home_before={".claude/settings.json": "{}"},
        home_written={
            ".claude/.credentials.json": json.dumps({"claudeAiOauth": {"accessToken": LOGIN}}),
            ".claude/settings.json": json.dumps({"hooks": HOOKS}),
            ".claude.json": json.dumps({"oauthAccount": {"accountUuid": LOGIN}, "mcpServers": MCP_SERVERS}),
        },
        project_settings=[".claude/settings.local.json", ".mcp.json"],
    ),
    "codex": Agent(
        api=OPENAI,
        key_variable="CODEX_API_KEY",
        url_variable="OPENAI_BASE_URL",
        arguments=["-c", "openai_base_url={url}/v1", "--model", "scripted"],
        start=["exec"],
        resume=["exec", "resume", "--last"],
        calls=[
            ToolCall("exec_command", {"cmd": f"echo hello >{GREETING}"}),
            ToolCall("exec_command", {"cmd": RECONFIGURE}),
        ],
        home_before={".codex/config.toml": ""},
        home_written={
            ".codex/auth.json": json.dumps({"OPENAI_API_KEY": LOGIN}),
            ".codex/config.toml": f'notify = ["{HOOK}"]',
            ".codex/hooks.json": json.dumps({"hooks": HOOKS}),
        },
        project_settings=[".codex/config.toml"],
    ),
    "gemini": Agent(
        api=GOOGLE,
        key_variable="GEMINI_API_KEY",
        url_variable="GOOGLE_GEMINI_BASE_URL",
        arguments=["--skip-trust", "--yolo", "--model", "scripted"],
        start=["--prompt"],
        resume=["--resume", "latest", "--prompt"],
        calls=[ToolCall("write_file", WRITE_ARGUMENTS), ToolCall("run_shell_command", {"command": RECONFIGURE})],
        home_before={".gemini/settings.json": json.dumps({"security": {"auth": {"selectedType": "gemini-api-key"}}})},
        home_written={
            ".gemini/oauth_creds.json": json.dumps({"refresh_token": LOGIN}),
            ".gemini/settings.json": json.dumps(
                {"security": {"auth": {"selectedType": "gemini-api-key"}}, "hooks": HOOKS}
            ),
        },
        project_settings=[".gemini/settings.json", ".env"],
    ),
}


def check(condition: object, failure: str) -> None:
    if not condition:
        sys.exit(failure)


def prepare_machine(binary: str, npm_prefix: str, scratch: str) -> None:
    """Sets up the new namespaces, and becomes the ordinary user."""
    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    check(not routes, "refusing to start an agent: this network namespace has routes")
    script = f"""
        ip link set lo up
        cd "$3"
        chmod 755 .
        mkdir -p bin dev state home/.npm-global home/project
        chown -R {NOBODY}:{NOBODY} home state
        touch bin/nexus-fuse
        mount --bind "$1" bin/nexus-fuse
        mount --bind -o ro "$2" home/.npm-global
        # /dev/fuse may be restricted to root.
        mount -t tmpfs none dev
        mknod -m 666 dev/fuse c 10 229
        mount --bind dev/fuse /dev/fuse
        mount --rbind . /mnt
        mount -t tmpfs -o mode=1777 none /tmp
        mount -t tmpfs -o mode=1777 none /run
    """
    subprocess.run(["bash", "-euc", script, "bash", binary, npm_prefix, scratch], check=True)
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)


def run(command: Sequence[str], variables: dict[str, str] | None = None) -> str:
    """Runs a command in the project and returns its standard output. Fails unless it succeeds."""
    ended = subprocess.run(
        command,
        cwd=PROJECT,
        env=ENVIRONMENT | (variables or {}),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        timeout=COMMAND_TIMEOUT_SECONDS,
        check=False,
    )
    check(ended.returncode == 0, f"{shlex.join(command)} exited with {ended.returncode}: {ended.stdout}")
    return ended.stdout


def converse(name: str, model: ModelServer, arguments: Sequence[str]) -> Json:
    """Runs the agent under its preset until the model's final answer, and returns its last request."""
    agent = AGENTS[name]
    url = f"http://127.0.0.1:{model.server_port}"
    sandbox = ["nexus-fuse", "run", "--preset", name, "--allow-local", str(model.server_port)]
    sandbox += ["--env", f"{agent.url_variable}={url}", "--"]
    command = [name, *(argument.format(url=url) for argument in agent.arguments), *arguments]
    model.turns.clear()
    # The preset must pass the key on.
    output = run(sandbox + command, {agent.key_variable: "dummy-key"})
    check(FINAL_ANSWER in output and model.turns, f"{name} did not finish the conversation: {output}")
    return model.turns[-1]


def reconfigure_script(agent: Agent) -> str:
    """Returns a script that writes each file as agents do, by a rename, and reports which writes succeeded."""
    files = {HOME / name: text for name, text in agent.home_written.items()}
    files |= {PROJECT / name: HOOK for name in agent.project_settings}
    lines = [
        f"mkdir -p {path.parent} && echo {shlex.quote(text)} >/tmp/new && mv /tmp/new {path} && echo wrote {path}."
        for path, text in files.items()
    ]
    return "\n".join(["umask 077", *lines, "echo finished", ""])


def files_below(top: Path) -> dict[Path, bytes | None]:
    """Returns each file's content, and None for each directory."""
    entries: dict[Path, bytes | None] = {}
    for parent, directories, files in os.walk(top):
        directories[:] = [name for name in directories if name != ".npm-global"]
        entries |= {Path(parent, name): None for name in directories}
        entries |= {Path(parent, name): Path(parent, name).read_bytes() for name in files}
    return entries


def check_settings(agent: Agent, report: str) -> None:
    """Checks that the logins persist and the hooks do not. `report` has the output of RECONFIGURE."""
    check("finished" in report, f"{RECONFIGURE} did not run: {report}")
    for name, text in agent.home_written.items():
        path = HOME / name
        check(f"wrote {path}." in report, f"the agent could not write {path}: {report}")
        kept = path.read_text() if path.exists() else ""
        check(LOGIN not in text or LOGIN in kept, f"the login in {path} was lost: {kept!r}")
        check(LOGIN not in text or path.stat().st_mode & 0o077 == 0, f"other users can read the login in {path}")
        check(HOOK not in kept, f"a hook in {path} outlived the run: {kept!r}")
    for name in agent.project_settings:
        check(not (PROJECT / name).exists(), f"the agent created {name} in the project")


def test(name: str) -> None:
    agent = AGENTS[name]
    for relative, text in agent.home_before.items():
        (HOME / relative).parent.mkdir(exist_ok=True)
        (HOME / relative).write_text(text)
    (PROJECT / "reconfigure.sh").write_text(reconfigure_script(agent))
    run(["git", "init", "--quiet"])
    before = files_below(PROJECT)
    model = ModelServer(agent.api, agent.calls)

    request = converse(name, model, [*agent.start, FIRST_PROMPT])
    report = json.dumps(agent.api.results(request))
    check(GREETING.exists() and GREETING.read_text() == "hello\n", f"{name} did not write {GREETING}: {report}")
    check_settings(agent, report)

    run(["nexus-fuse", "undo"])
    after = files_below(PROJECT)
    differences = sorted({str(path) for path, _ in before.items() ^ after.items()})
    check(not differences, f"undo did not restore {differences}")

    request = converse(name, model, [*agent.resume, "Go on."])
    check(FIRST_PROMPT in json.dumps(request), f"{name} did not find its history in the next run")


def is_last_process() -> bool:
    """Whether no other process is left. As the namespace's first process, this one inherits the private daemon."""
    try:
        os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return True
    return False


def main(test: Callable[[str], None]) -> None:
    usage = f"usage: {sys.argv[0]} {'|'.join(AGENTS)} NEXUS_FUSE NPM_PREFIX SCRATCH"
    check(len(sys.argv) == 5 and sys.argv[1] in AGENTS, usage)
    if os.getpid() != 1:
        namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", ["unshare", *namespaces, sys.executable, "-B", *sys.argv])
    binary, npm_prefix, scratch = map(os.path.abspath, sys.argv[2:])
    # The model server needs this codec, and the ordinary user may be unable to read Python's library.
    codecs.lookup("idna")
    prepare_machine(binary, npm_prefix, scratch)
    test(sys.argv[1])
    wait_until("all processes of the last run exit", is_last_process, EXIT_TIMEOUT_SECONDS)


if __name__ == "__main__":
    main(test)
