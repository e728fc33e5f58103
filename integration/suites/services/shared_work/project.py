"""A project in a volume or in a tracked directory, in which the owner and agents run shell commands."""

import contextlib
import json
import os
import re
import select
import shutil
import signal
import sqlite3
import subprocess
import tempfile
import time
from pathlib import Path

from polling import wait_until

BINARY = os.environ["BINARY"]
IS_TRACKED = os.environ["SITE"] == "tracked"
TOP = Path.cwd()
START = f"{int(time.time())} +0000"
ENVIRONMENT = {
    "PATH": "/usr/local/bin:/usr/bin:/bin",
    "HOME": str(TOP / "home"),
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_DEFAULT_REF_FORMAT": os.environ["REF_FORMAT"],
    # Equal commits then have equal ids, whether or not they are made within one second.
    "GIT_AUTHOR_DATE": START,
    "GIT_COMMITTER_DATE": START,
    # On a slow machine, a step could otherwise end inside a transaction, and the reports would name its log too.
    "NEXUS_STEP_PAUSE": "0",
}
# Runs SQL, and with a third argument exits as a killed program does, leaving its log behind.
SQL = """\
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript(sys.argv[2])
os._exit(0) if sys.argv[3:] else db.close()
"""


def run(command, cwd, check=True):
    done = subprocess.run(command, cwd=cwd, env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0 or not check, f"{command}: {done.stdout}{done.stderr}"
    return done


class Agent:
    """One run, which lasts until it is ended."""

    def __init__(self, project, name, *flags):
        command = [BINARY, "run", "--agent", name, "--project" if IS_TRACKED else "--write", ".", *flags]
        command += ["--env", "GIT_DEFAULT_REF_FORMAT", "--", "bash"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = subprocess.Popen(command, cwd=project.path, env=ENVIRONMENT, text=True, **pipes)
        self("true")

    def __call__(self, script, check=True):
        self.process.stdin.write(f"(set -e\n{script}\n) </dev/null; printf '\\nstatus=%s\\n' $?\n")
        self.process.stdin.flush()
        output = ""
        for line in self.process.stdout:
            if line.startswith("status="):
                assert line == "status=0\n" or not check, f"{script}: {output}"
                return
            output += line
        raise AssertionError(f"the run has ended: {output}")

    def end(self):
        self.process.communicate("")


class Project:
    def __init__(self, mount):
        self.mount = mount
        self.path = mount / "app"
        self.path.mkdir()
        (self.path / "sql.py").write_text(SQL)

    def nexus(self, *words, check=True):
        return run([BINARY, *words], self.path, check)

    def owner(self, script, check=True):
        return run(["bash", "-ec", script], self.path, check).stdout.strip()

    @contextlib.contextmanager
    def agent(self, name="fixer", *flags):
        agent = Agent(self, name, *flags)
        try:
            yield agent
        finally:
            agent.end()

    def init_git(self):
        self.owner("""git init -q -b main; git config user.name Dev; git config user.email dev@example.invalid
            git config gc.auto 0; git config maintenance.auto false; git add -A; git commit -qm first""")

    def undo(self, *words, name="fixer"):
        """Undoes an agent, and checks that a second undo changes nothing."""
        report = json.loads(self.nexus("undo", "--agent", name, "--json", *words).stdout)
        again = json.loads(self.nexus("undo", "--agent", name, "--json", *words).stdout)
        assert not again["snapshots"] and not again["restored"], f"the second undo changed something: {again}, after {report}"
        report["kept"] = [os.path.relpath(path, self.path) for path in report["kept"]]
        return report

    def take_back(self, report):
        """Takes an undo back as its report says."""
        if IS_TRACKED:  # Difference: The way back
            self.nexus("undo", "--run", re.search(r"undo --run (\S+)` takes", " ".join(report["notes"]))[1])
        else:
            self.nexus("snapshot", "restore", report["snapshots"][0])

    def has_saved(self, name, content):
        """Returns whether an earlier version of a file can be had."""
        if not IS_TRACKED:  # Difference: The way back
            copies = [top / name for top in (self.path / ".snapshots").iterdir()]
            return any(copy.is_file() and copy.read_bytes() == content for copy in copies)
        for number in reversed([str(one["number"]) for one in json.loads(self.nexus("runs", "--json").stdout)]):
            for one in json.loads(self.nexus("show", "--run", number, "--json", name, check=False).stdout or "[]"):
                if isinstance(one, dict) and one["size_bytes"] == len(content):
                    command = [BINARY, "show", "--run", number, "--version", str(one["version"]), name]
                    if subprocess.run(command, cwd=self.path, env=ENVIRONMENT, capture_output=True, check=False).stdout == content:
                        return True
        return False

    def read(self, name):
        return (self.path / name).read_text()

    def check_git(self, repository="."):
        done = run(["git", "-C", repository, "fsck", "--strict", "--no-dangling"], self.path)
        assert "error" not in done.stderr, done.stderr

    def rows(self, name="app.db"):
        """Checks a copy of a database, since opening it would change it. Returns who wrote each row."""
        with tempfile.TemporaryDirectory(dir=TOP) as copy:
            for suffix in ("", "-wal", "-journal"):
                with contextlib.suppress(FileNotFoundError):
                    shutil.copy(self.path / (name + suffix), copy)
            with contextlib.closing(sqlite3.connect(Path(copy) / name)) as db:
                assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
                if not db.execute("select name from sqlite_master").fetchall():
                    return []
                return [who for (who,) in db.execute("select who from notes order by rowid")]


def insert(who, database="app.db", mode="wal", crash=False):
    """Returns a command that adds a row."""
    statements = f"""pragma journal_mode = {mode}; create table if not exists notes (who, body);
        create index if not exists by_body on notes (body); insert into notes values ('{who}', hex(randomblob(3000)))"""
    return f'python3 sql.py {database} "{statements}" {"crash" if crash else ""}'


def new_project():
    (TOP / "home").mkdir(exist_ok=True)
    return tracked() if IS_TRACKED else mounted()


@contextlib.contextmanager
def tracked():
    private = TOP / "home/.local/state/nexus/.private/volume"
    (TOP / "work").mkdir(exist_ok=True)
    try:
        project = Project(TOP / "work")
        # From its first run on, commands in the project mean it, and no volume of another test.
        Agent(project, "setup").end()
        yield project
    finally:
        if found := re.search(r'"pid": *(\d+)', run([BINARY, "status", "--json", private], TOP, check=False).stdout):
            daemon = os.pidfd_open(int(found[1]))
            signal.pidfd_send_signal(daemon, signal.SIGTERM)
            select.select([daemon], [], [])
    log = (private / "daemon.log").read_text()
    assert " ERROR " not in log and "panicked" not in log, log


@contextlib.contextmanager
def mounted():
    mount = TOP / "mnt"
    command = [BINARY, "mount", "--foreground", "--data", TOP / "data", "--listen", os.environ["ADDRESS"], mount]
    with open(TOP / "daemon.log", "w") as log:
        daemon = subprocess.Popen(command, env=ENVIRONMENT, stdout=log, stderr=log)

    def responds():
        assert daemon.poll() is None, (TOP / "daemon.log").read_text()
        return run([BINARY, "branch", "ls", "--mount", mount], TOP, check=False).returncode == 0

    try:
        wait_until("the volume is mounted", responds)
        yield Project(mount)
    finally:
        run([BINARY, "umount", mount], TOP, check=False)
        daemon.terminate()
        daemon.wait()
    run([BINARY, "fsck", TOP / "data"], TOP)
