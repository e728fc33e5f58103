"""The machines of a week: each has its own network, host name, disk, /mnt and user.

This runs in network, mount and pid namespaces of its own, so everything ends with it.
"""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

from polling import wait_until

NAMES = ["alice", "bob", "carol"]
FIRST_UID = 61001
VOLUME = "/mnt/nexus"
PATH = "/run/bin:/usr/bin:/bin:/usr/sbin:/sbin"


def shell(script: str) -> None:
    subprocess.run(["bash", "-ec", script], check=True)


def prepare(binary: Path) -> None:
    """Makes the accounts and the office's network, which leads nowhere else."""
    accounts = [("root", 0), *((name, FIRST_UID + number) for number, name in enumerate(NAMES))]
    Path("passwd").write_text("".join(f"{name}:x:{uid}:{uid}::/run/{name}:/bin/sh\n" for name, uid in accounts))
    Path("nexus-fuse").touch()
    subprocess.run(["mount", "--bind", binary, "nexus-fuse"], check=True)
    # Copies of other cases' mounts would keep their daemons from exiting.
    shell(r"""awk '$3 ~ /^fuse\.nexus/ { print $2 }' /proc/mounts | tac | xargs -r umount --lazy --no-canonicalize || true
        mount --bind passwd /etc/passwd
        ip link add lan type bridge; ip link set lan up""")


def hold_namespaces(flags: list[str], script: str) -> int:
    """Runs a script in new namespaces, and returns the id of a process that stays in them."""
    holder = subprocess.Popen(["unshare", *flags, "bash", "-ec", f"{script}; echo; exec sleep infinity"], stdout=subprocess.PIPE)
    assert holder.stdout and holder.stdout.readline(), script
    return holder.pid


class Machine:
    def __init__(self, number: int) -> None:
        self.number = number
        self.name = name = NAMES[number]
        self.uid = FIRST_UID + number
        self.is_up = True
        self.is_at_home = False
        self.pid = hold_namespaces(
            ["--net", "--mount", "--uts"],
            f"""hostname {name}; mount -t tmpfs none /mnt; mount -t tmpfs -o size=512M none /var/lib; mount -t tmpfs -o mode=755 none /run
            mkdir /run/bin; touch /run/bin/nexus-fuse; mount --bind nexus-fuse /run/bin/nexus-fuse
            install -d -o {self.uid} -g {self.uid} /run/{name}; ip link set lo up""",
        )
        router = hold_namespaces(["--net"], "echo 1 >/proc/sys/net/ipv4/ip_forward")
        shell(f"""ip link add {name} type veth peer name office netns {self.pid}
            ip link add {name}-home type veth peer name wan netns {router}
            ip link set {name} up; ip link set {name}-home up
            nsenter -t {router} -n sh -ec 'ip addr add 192.0.2.{100 + number}/24 dev wan; ip link set wan up
                ip link add inside type veth peer name home netns {self.pid}
                ip addr add 192.168.{number}.1/24 dev inside; ip link set inside up
                iptables -w -t nat -A POSTROUTING -o wan -j MASQUERADE'""")
        self.connect(True)
        self.move(home=False)

    def path(self, path: str | Path) -> Path:
        """Where this process finds one of the machine's paths."""
        return Path(f"/proc/{self.pid}/root{path}")

    def start(self, line: str) -> subprocess.Popen[str]:
        """Starts a line as the user would type it. After `sudo`, the whole line runs as root."""
        command = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts"]
        variables = {"PATH": PATH, "HOME": f"/run/{self.name}", "USER": self.name, "GIT_CONFIG_NOSYSTEM": "1"}
        if line.startswith("sudo "):
            line = f"env HOME=/run/root USER=root SUDO_UID={self.uid} SUDO_GID={self.uid} {line.removeprefix('sudo ')}"
        else:
            command += [f"--setuid={self.uid}", f"--setgid={self.uid}"]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen([*command, "bash", "-ec", line], env=variables, text=True, errors="replace", start_new_session=True, **pipes)

    def run(self, line: str) -> str:
        process = self.start(line)
        output, errors = process.communicate(timeout=180)
        assert process.returncode == 0, f"{self.name}$ {line}\n{output}{errors}"
        return output

    def conditions(self) -> list[dict[str, Any]]:
        (status,) = json.loads(self.run(f"sudo nexus-fuse status --json {VOLUME} || true"))
        return status["running"]["health"]["conditions"]

    def log(self) -> str:
        return "".join(log.read_text(errors="replace") for log in self.path("/var/lib").glob("*/*/daemon.log"))

    def connect(self, is_connected: bool) -> None:
        """Passes or silently drops the machine's packets."""
        how = "master lan" if is_connected else "nomaster"
        shell(f"ip link set {self.name} {how}; ip link set {self.name}-home {how}")

    def move(self, home: bool) -> None:
        """Takes the machine behind its home's NAT, or to the office."""
        self.is_at_home = home
        old, new, network = ("office", "home", f"192.168.{self.number}") if home else ("home", "office", "192.0.2")
        self.run(f"""sudo ip addr flush dev {old}; ip link set {old} down; ip addr add {network}.{10 + self.number}/24 dev {new}
            ip link set {new} up; ip route replace default via {network}.1""")

    def signal_all(self, number: int) -> int:
        """Sends a signal to the machine's processes, and returns how many there were."""
        network = os.readlink(f"/proc/{self.pid}/ns/net")
        count = 0
        for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
                if pid != self.pid and os.readlink(f"/proc/{pid}/ns/net") == network:
                    os.kill(pid, number)
                    count += 1
        return count

    def halt(self, is_clean: bool) -> None:
        """Ends all processes, as a shutdown or a crash does. The disk keeps what was written."""
        self.is_up = False
        if is_clean:
            self.signal_all(signal.SIGTERM)
            wait_until(f"{self.name} has shut down", lambda: not self.signal_all(0), 90)
        self.connect(False)
        wait_until(f"{self.name} is off", lambda: not self.signal_all(signal.SIGKILL))
        self.run("sudo umount --lazy /mnt; mount -t tmpfs none /mnt")
