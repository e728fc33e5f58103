"""Adds to the runtime configuration that umoci made from the image what an engine's `run` flags would add."""

import argparse
import json
import os
import sys

# What Docker grants by default, as far as Nexus uses it, and what `--cap-add SYS_ADMIN` adds.
CLIENT_CAPABILITIES = [
    "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT", "SYS_ADMIN",
]

parser = argparse.ArgumentParser()
parser.add_argument("bundle")
parser.add_argument("--volume", action="append", default=[])
parser.add_argument("--read-only", action="store_true")
parser.add_argument("--root", action="store_true", help="--user 0")
parser.add_argument("--fuse", action="store_true", help="--device /dev/fuse --cap-add SYS_ADMIN")
parser.add_argument("--whole-proc", action="store_true", help="--security-opt systempaths=unconfined")
parser.add_argument("--entrypoint", action="store_true", help="the command replaces the entry point too")
parser.add_argument("command", nargs="*")
flags = parser.parse_intermixed_args()

config = json.load(sys.stdin)
process = config["process"]
linux = config["linux"]
process["terminal"] = False
config["root"]["readonly"] = flags.read_only
if flags.command:
    process["args"] = flags.command if flags.entrypoint else process["args"][:1] + flags.command

# The containers share the test's network namespace, which has only loopback.
linux["namespaces"].remove({"type": "network"})
for volume in [*flags.volume, f"{os.getcwd()}/hosts:/etc/hosts"]:
    source, destination = volume.split(":")
    config["mounts"] = [mount for mount in config["mounts"] if mount["destination"] != destination]
    config["mounts"].append({"source": source, "destination": destination, "type": "bind", "options": ["bind"]})

capabilities = [f"CAP_{name}" for name in CLIENT_CAPABILITIES if flags.fuse]
process["capabilities"] = {"bounding": capabilities}
if flags.root:
    process["user"] = {"uid": 0, "gid": 0}
    process["env"] = [variable for variable in process["env"] if not variable.startswith("HOME=")]
    process["capabilities"].update(effective=capabilities, permitted=capabilities)
if flags.fuse:
    device = {"type": "c", "major": 10, "minor": 229}
    linux["devices"] = [{"path": "/dev/fuse", "fileMode": 0o666, **device}]
    linux["resources"]["devices"].append({"allow": True, "access": "rw", **device})
    # fusermount3 is set-user-id.
    process["noNewPrivileges"] = False
if flags.whole_proc:
    del linux["maskedPaths"], linux["readonlyPaths"]
json.dump(config, sys.stdout)
