#!/usr/bin/env bash
# Snapshots and branches in the mount of an ordinary user, who mounts through fusermount3 and without allow_other.
set -Eeuo pipefail
trap 'tail -n 3 daemon.log >&2; echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
eval "$POLLING"

holds() { [ "$(cat "$1")" = "$2" ]; }
fails() { ! "${@:2}" 2>error && grep -q "$1" error; }

# The daemon stays in this process group, so that it ends with the test.
mkdir volume
nexus-fuse mount --foreground --data "$PWD/data" volume >daemon.log 2>&1 &
daemon=$!
wait_until nexus-fuse branch ls --mount volume

mkdir volume/project
echo one >volume/project/a
[ ! -e volume/project/.snapshots ]
nexus-fuse snapshot create volume/project first
[ "$(ls volume/project/.snapshots)" = first ]
holds volume/project/.snapshots/first/a one
fails 'Read-only' sh -c ': >>volume/project/.snapshots/first/a'

nexus-fuse branch create volume/project try --at try
echo two >try/a
echo new >try/new
fails 'outside that mount' nexus-fuse branch create volume/project inner --at volume/inner
[ ! -e volume/project/new ]
nexus-fuse merge try --mount try
holds volume/project/a two
holds volume/project/new new
nexus-fuse snapshot restore first --mount volume
holds volume/project/a one
[ ! -e volume/project/new ]

fusermount3 -u try
nexus-fuse branch mount try --mount volume
exec 3<try/a
fails 'in use' nexus-fuse branch rm try --mount volume
exec 3<&-
nexus-fuse umount volume
wait "$daemon"
[ -z "$(ls -A try)" ]
if grep -E ' ERROR |panicked' daemon.log; then exit 1; fi
nexus-fuse fsck --deep "$PWD/data" >/dev/null
