"""Runs the tour in README.md. A prompt such as `hub$` names a machine, which has its own /mnt, /var/lib and /run."""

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
# What is typed into the agent's shell.
AGENT = "cd /mnt/nexus/doc && rm -r bash && echo agent >new"
# What must be true after the line that contains each key.
CHECKS = {
    "merge idea": "grep -qx hello /mnt/nexus/doc/note",
    "restore before": "[ ! -e /mnt/nexus/doc/note ]",
    "run --agent fixer": "[ ! -e /mnt/nexus/doc/bash ]",
    "undo --agent fixer": "diff -r --no-dereference /usr/share/doc /mnt/nexus/doc",
    "--as bob": "[ $(ls /mnt/bob) = doc ]",
    "--server hub": "echo hello >/mnt/team/note",
    "attach s3": "grep -qx rows /mnt/nexus/data/rows.csv",
    "join nexus": "echo hello >/mnt/nexus/project/note",
}
machines = {}


def shell(script):
    subprocess.run(["bash", "-ec", script], env=ENVIRONMENT, check=True)


def enter(name):
    """Returns the command that runs a script on a machine."""
    if name not in machines:
        prepare = f"""mkdir -p {name}/mnt {name}/lib; mount --bind {name}/mnt /mnt; mount --bind {name}/lib /var/lib
            mount -t tmpfs none /run; echo ready; exec sleep infinity"""
        machines[name] = subprocess.Popen(["unshare", "--mount", "bash", "-ec", prepare], stdout=subprocess.PIPE)
        assert machines[name].stdout.readline()
    return ["nsenter", "--mount", f"--target={machines[name].pid}", f"--wd={TOP}", "bash", "-c"]


def run(name, script):
    done = subprocess.run([*enter(name), script], env=ENVIRONMENT, input=AGENT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{name}$ {script}\n{done.stdout}{done.stderr}"
    return done.stdout


# Copies of other cases' mounts would keep their daemons from exiting.
shell(r"""awk '$3 ~ /^fuse\.nexus/ { print $2 }' /proc/mounts | tac | xargs -r umount --lazy --no-canonicalize || true
    ip link set lo up; ip link add near type veth peer name far; ip addr add 192.0.2.1/24 dev near
    ip link set near up; ip link set far up; ip route add default via 192.0.2.2
    mkdir -p home doc s3/bucket/datasets; echo rows >s3/bucket/datasets/rows.csv
    echo "192.0.2.1 hub $(hostname)" >hosts; mount --bind hosts /etc/hosts
    mkdir doc/bash; cp README.md doc/bash; cp -a /usr/share/doc/[cd]* doc; mount --bind doc /usr/share/doc
    printf '#!/bin/sh\n' >triage.sh; chmod +x triage.sh""")
store = subprocess.Popen([BINARY.with_name("nexus-s3-server"), str(S3_PORT), "s3"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
assert store.stdout.readline()

tour = Path("README.md").read_text().split("## A short tour")[1].split("\n## ")[0]
lines = [line for block in tour.split("```")[1::2] for line in block.strip().splitlines()]
assert all(any(key in line for line in lines) for key in CHECKS)
run("first", "nexus-fuse mount /mnt/nexus")
invitation = ""
for line in lines:
    machine, command = re.fullmatch(r"(?:(\w+)\$ +)?(.*)", line).groups()
    machine = machine or "first"
    if command.endswith("&"):
        server = subprocess.Popen([*enter(machine), command[:-1]], env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        assert any(b"listening" in said for said in server.stdout), command
        continue
    output = run(machine, command.replace("nexus://...", f"'{invitation}'"))
    invitation = (re.findall(r"nexus://\S+", output) or [invitation])[0]
    for key, check in CHECKS.items():
        if key in command:
            run(machine, check)
run("alice", "grep -qx hello /mnt/nexus/project/note")
