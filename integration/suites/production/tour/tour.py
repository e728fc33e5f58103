"""Runs the `console` blocks of README.md and tutorial.md, or of three-servers.md, and compares the output with what they show.

A prompt such as `hub$` names a machine, which has its own /mnt, /var/lib and /run. A bare `$` is the page's own machine.
In the output shown, `...` matches any text within a line or, alone on a line, any number of lines.
"""

import os
import re
import subprocess
from pathlib import Path

BINARY = Path(os.environ["BINARY"])
TOP = Path.cwd()
S3_PORT = 9000
ENVIRONMENT = {
    "PATH": f"{BINARY.parent}:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin",
    "HOME": str(TOP / "home"),
    "AWS_ENDPOINT_URL": f"http://127.0.0.1:{S3_PORT}",
    "AWS_ACCESS_KEY_ID": os.environ["S3_KEY"],
    "AWS_SECRET_ACCESS_KEY": os.environ["S3_KEY"],
    "AWS_EC2_METADATA_DISABLED": "true",
}
# The commands that must fail. All others must succeed.
REFUSED = {"touch /mnt/bob/project/new", "nexus-fuse merge tidy"}
# The record store that three-servers.md has its reader configure. With it, that page is run.
DATABASE = os.environ.get("THREE_SERVERS_DATABASE")
# What must be true after the command of the tutorial that contains each key. It runs in that command's directory.
CHECKS = {
    "--transport device": "diff -r --no-dereference /usr/share/doc /mnt/nexus/doc",
    "git init": f"cp -a . {TOP}/original",
    "restore before": f"diff -r {TOP}/original .",
    "merge idea": f"grep -qx 'port = 9090' config.toml && cp -a . {TOP}/merged",
    "--protect-git": "[ ! -e notes.txt ] && [ -e plan.txt ]",
    "undo --agent fixer": f"diff -r --exclude todo.txt {TOP}/merged .",
    "--as bob": "[ $(ls /mnt/bob) = project ]",
    "merge tidy": "grep -qx 'port = 9090' config.toml",
    "> inbox/claim.txt": "timeout 60 sh -c 'until [ -e counts/claim.txt ]; do sleep 0.1; done' && nexus-fuse job wait 1",
    "--server hub": "echo hello >/mnt/team/note",
    "attach s3": "grep -qx rows /mnt/nexus/data/rows.csv",
}
machines = {}
directories = {}
servers = []


def shell(script):
    subprocess.run(["bash", "-ec", script], env=ENVIRONMENT, check=True)


def enter(name):
    """Returns the command that runs a script on a machine."""
    if name not in machines:
        prepare = f"""mkdir -p {name}/mnt {name}/lib; mount --bind {name}/mnt /mnt; mount --bind {name}/lib /var/lib
            mount -t tmpfs none /run; echo ready; exec sleep infinity"""
        machines[name] = subprocess.Popen(["unshare", "--mount", "--uts", "bash", "-ec", prepare], stdout=subprocess.PIPE)
        assert machines[name].stdout.readline()
    return ["nsenter", "--mount", "--uts", f"--target={machines[name].pid}", f"--wd={TOP}", "bash", "-c"]


def run(name, script, succeeds=True):
    """Runs a script in a machine's current directory, and returns its output as a terminal would show it."""
    command = [*enter(name), f"cd {directories.get(name, '.')} || exit; {script}"]
    done = subprocess.run(command, env=ENVIRONMENT, input="", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert (done.returncode == 0) == succeeds, f"{name}$ {script}\n{done.stdout}exit status {done.returncode}"
    return done.stdout


def start(name, script):
    """Starts a server in the background, and returns the line that says that it listens."""
    server = subprocess.Popen([*enter(name), script], env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    # Closing the pipe would fail the server's later writes.
    servers.append(server)
    said = next((line for line in server.stdout if "listening" in line), None)
    assert said, f"{name}$ {script}"
    return said


def steps(page):
    """Returns the machine, the command and the output shown for each prompt of a page."""
    blocks = re.findall(r"^```console\n(.*?)^```", Path(f"{page}.md").read_text(), re.DOTALL | re.MULTILINE)
    found = re.findall(r"^(\w*)\$ (.*)\n((?:(?!\w*\$ ).*\n)*)", "".join(blocks), re.MULTILINE)
    assert found, f"{page}.md has no commands"
    return [(machine or page, command, shown) for machine, command, shown in found]


def matches(shown, output):
    """Compares output with what a page shows, ignoring the width of columns, the volume's name and a slow join's progress."""
    output = re.sub(r"(?m)^(nexus-fuse: using the volume|joining the zone) .*\n", "", output)
    pattern = ""
    for line in re.sub(" +", " ", shown).splitlines():
        pattern += r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + r"\n"
    return re.fullmatch(pattern, re.sub(" +", " ", output))


def follow(page, checks):
    """Runs the commands of a page, and returns a report for each one whose output is not as shown."""
    assert all(any(key in command for _, command, _ in steps(page)) for key in checks)
    differences = []
    invitation = ""
    for machine, command, shown in steps(page):
        if command.endswith("&"):
            output = start(machine, command[:-1])
        else:
            output = run(machine, command.replace("nexus://...", f"'{invitation}'"), succeeds=command not in REFUSED and not command.endswith("# fails"))
        if not matches(shown, output):
            differences.append(f"{page}.md: {command}\nshows:\n{shown}but the output is:\n{output}")
        if changed := re.search(r"\bcd (\S+)$", command):
            directories[machine] = changed[1]
        invitation = (re.findall(r"nexus://\S+", output) or [invitation])[0]
        for key, check in checks.items():
            if key in command:
                run(machine, check)
    return differences


# Copies of other cases' mounts would keep their daemons from exiting.
shell(r"""awk '$3 ~ /^fuse\.nexus/ { print $2 }' /proc/mounts | tac | xargs -r umount --lazy --no-canonicalize || true
    ip link set lo up; ip link add near type veth peer name far; ip addr add 192.0.2.1/24 dev near
    ip link set near up; ip link set far up; ip route add default via 192.0.2.2
    mkdir -p home doc s3/bucket/datasets; echo rows >s3/bucket/datasets/rows.csv
    echo "192.0.2.1 hub $(hostname)" >hosts; mount --bind hosts /etc/hosts
    cp -a /usr/share/doc/[cd]* doc; mount --bind doc /usr/share/doc""")
store = subprocess.Popen([BINARY.with_name("nexus-s3-server"), str(S3_PORT), "s3"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
assert store.stdout.readline()

if DATABASE:
    ENVIRONMENT["NEXUS_RECORD_STORE"] = DATABASE
    for number, host in enumerate("abc", 1):
        run(host, f"hostname {host} && ip addr add 10.0.0.{number}/32 dev lo && echo 10.0.0.{number} {host} >>hosts")
    reports = follow("three-servers", {})
else:
    # The README's reader has run scripts/mount.
    run("README", "nexus-fuse mount /mnt/nexus")
    reports = follow("README", {}) + follow("tutorial", CHECKS)
assert not reports, "\n".join(reports)
