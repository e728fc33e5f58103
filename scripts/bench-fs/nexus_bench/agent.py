"""The section that times an agent's file work, as an ordinary user, in a tracked directory and on fuse-overlayfs."""

import os
import shlex
import shutil
import stat
from contextlib import suppress
from pathlib import Path

from .lab import Lab, Word, cpu_s, run
from .table import Table
from .work import NEEDLE, UNTAR, Tree

USER = "daemon"
WHOLE = "An agent's file work, in all"
WARM_SEARCH = "`rg` three times, warm"
RUN = ["nexus-fuse", "run", "--preset", "shell"]


class Account:
    """The user's home, and access to the FUSE device and the program, which may be root's alone."""

    def __init__(self, lab: Lab) -> None:
        self.tools = lab.directory()
        self.home = lab.directory()
        self.runtime = lab.directory()
        for directory in (lab.scratch, self.tools):
            directory.chmod(0o755)
        for directory in (self.home, self.runtime):
            shutil.chown(directory, USER, USER)
        shutil.copy(lab.program, self.tools / "nexus-fuse")
        device = lab.directory() / "fuse"
        os.mknod(device, stat.S_IFCHR, os.stat("/dev/fuse").st_rdev)
        device.chmod(0o666)
        run("mount", "--bind", device, "/dev/fuse")
        (self.home / ".gitconfig").write_text("[user]\nname = Bench\nemail = bench@example.invalid\n[gc]\nauto = 0\n")

    def run(self, within: Path, *words: Word) -> str:
        variables = [f"HOME={self.home}", f"XDG_RUNTIME_DIR={self.runtime}", f"PATH={self.tools}:/usr/local/bin:/usr/bin:/bin"]
        return run("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "env", "-i", *variables, *words, cwd=within)


def daemons_cpu_s(name: str) -> float:
    total = 0.0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "exe").readlink().name == name:
                total += cpu_s(int(process.name))
    return total


def measure(lab: Lab) -> list[Table]:
    account = Account(lab)
    # A preset shows the directories in PATH.
    archive = shlex.quote(str(shutil.copy(Tree(lab, 2000).archive, account.tools)))
    steps = {
        "`git status` ten times": "for _ in {1..10}; do git status --short; done",
        "`rg`, first": f"rg --count {NEEDLE} tree",
        WARM_SEARCH: f"for _ in 1 2 3; do rg --count {NEEDLE} tree; done",
        UNTAR: f"mkdir build; tar -xf {archive} -C build",
        "`cp -r`": "cp -r tree copy",
        "`sed -i` on 500 files": "find tree -type f | sed -n 1,500p | xargs sed -i 1d",
        "`git commit`": "git add --all; git commit --message Edit",
        "`rm -r` of new and old files": "rm -r build/tree tree",
        "Write 256 MiB, and read it": f"dd if=/dev/zero of=build/out bs=64K count={lab.size(4096)}; cat build/out",
    }
    clock = "echo $EPOCHREALTIME\n"
    script = clock + "".join(f"{{ {step}; }} >/dev/null\n{clock}" for step in steps.values())
    # git trusts its index only for files that are older than it, as tar's are.
    prepare = f"tar -xf {archive}; echo /build >.gitignore; git init; git add .; git commit --message Start"
    table = Table("Workload")
    for number, name in enumerate(lab.turns(["run", "On a branch", "fuse-overlayfs", "ext4"])):
        project = account.home / f"project{number}"
        account.run(account.home, "mkdir", project)
        account.run(project, "sh", "-ec", prepare)
        prefix = {"run": [*RUN, "--"], "On a branch": [*RUN, "--branch", f"b{number}", "--"]}.get(name, [])
        if prefix:
            # This starts the private daemon.
            account.run(project, *RUN, "--", "true")
        if name == "fuse-overlayfs":
            upper = lab.directory()
            shutil.chown(upper, USER, USER)
            options = f"allow_other,lowerdir={project},upperdir={upper},workdir={lab.directory()}"
            project = lab.directory()
            lab.start(project.is_mount, name, "-f", "-o", options, project)
        lab.sync()
        daemon = "nexus-fuse" if prefix else name
        before_s = daemons_cpu_s(daemon)
        with table.time(WHOLE, name):
            times = [float(line) for line in account.run(project, *prefix, "bash", "-ec", script).split()]
        for row, start, end in zip(steps, times[:-1], times[1:], strict=True):
            table.add(row, name, end - start)
        if name != "ext4":
            table.add("The daemon's CPU time", name, daemons_cpu_s(daemon) - before_s)
    table.add_ratios("run", "ext4")
    return [table]
