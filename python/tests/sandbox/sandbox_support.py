"""What the tests of sandboxes share: projects, servers, the guide's examples, and the processes that they start."""

import contextlib
import io
import os
import re
import select
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

from nexusfs import Sandbox
from nexusfs.sandbox._command import find_program

REPOSITORY = Path(__file__).resolve().parents[3]
GUIDE = REPOSITORY / "docs/guide/python-sandbox.md"
# The sections of the guide whose examples the adapters' tests run.
FRAMEWORKS = ("deepagents", "OpenAI Agents SDK", "Claude Agent SDK")
CONFIG = "port = 8080\n"
# The bound of every wait for something that must happen.
PATIENCE_SECONDS = 60
DAEMON = "nexus-private"


def environment(home: Path) -> dict[str, str]:
    """All variables of a test. It inherits no key, proxy or tracing setting."""
    return {
        "HOME": str(home),
        "PATH": "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin",
        "LANG": "C.UTF-8",
        "PYTHONDONTWRITEBYTECODE": "1",
        "NEXUS_PRIVATE_IDLE": "20",
        "LANGSMITH_TRACING": "false",
        "OPENAI_AGENTS_DISABLE_TRACING": "1",
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        "DISABLE_TELEMETRY": "1",
        "DISABLE_ERROR_REPORTING": "1",
    }


def make_project(path: Path) -> Path:
    path.mkdir(parents=True)
    (path / "config.toml").write_text(CONFIG)
    (path / ".env").write_text("KEY=secret\n")
    return path


def processes(home: Path) -> dict[int, str]:
    """The command lines of the live processes that were started with this home directory, except for this one."""
    found = {}
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"HOME={home}".encode() in (entry / "environ").read_bytes().split(b"\0"):
                found[int(entry.name)] = (entry / "cmdline").read_text(errors="replace").replace("\0", " ")
    found.pop(os.getpid(), None)
    return found


def wait_for_exit(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError), io.FileIO(os.pidfd_open(pid)) as notice:
        assert select.select([notice], [], [], PATIENCE_SECONDS)[0], f"process {pid} is still running"


@contextlib.contextmanager
def serving(data: Path):
    """A server on loopback, with an ordinary user who may edit everything."""

    def command(*words):
        return subprocess.check_output([find_program(), *words, "--mount", data], text=True).strip()

    serve = [find_program(), "serve", "--listen", "127.0.0.1:0", "--data", data, "--log", "warn"]
    with subprocess.Popen(serve, stdout=subprocess.PIPE, text=True) as process:
        try:
            address = process.stdout.readline().split()[-1]
            token = command("token", "create", "user:ann")
            command("grant", "ann", "editor", "/")
            yield SimpleNamespace(address=address, token=token, command=command)
        finally:
            process.kill()


def fork(hub, server, name, **limits):
    """Returns a workspace of the directory `name`, and a sandbox for it."""
    hub.makedirs(name, exist_ok=True)
    workspace = hub.create_workspace(name, name, **limits)
    token = workspace.create_token(name)
    return workspace, Sandbox(server=server.address, token=token, options="delegate", network=False, pass_env="N*")


def examples() -> dict[str, tuple[str, str]]:
    """The guide's code and its output, by heading."""
    text = GUIDE.read_text()
    found = {}
    for section in re.split(r"^#+ ", text, flags=re.MULTILINE):
        if example := re.search(r"```python\n(.*?)```\n\n```text\n(.*?)```", section, re.DOTALL):
            found[section.partition("\n")[0]] = (example[1], example[2])
    assert len(found) == text.count("```python"), "each example needs its own heading, and its output"
    return found


def run_example(heading: str, **names: object) -> dict:
    """Runs an example, compares what it prints with the guide, and returns its variables."""
    code, expected = examples()[heading]
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        exec(compile(code, heading, "exec"), names)  # noqa: S102
    assert printed.getvalue() == expected, printed.getvalue()
    return names


def run_isolated(script: str, home: Path, *arguments: str) -> None:
    """Runs a script of this folder with nothing but its own loopback, mounts and processes, which end with it."""
    namespaces = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    start = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, Path(__file__).with_name(script)]
    env = {**os.environ, "HOME": str(home)}
    argv = [*namespaces, *start, *arguments]
    done = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
