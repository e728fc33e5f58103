#!/usr/bin/env bash
# An ordinary user's daemon runs jobs. It runs in that user's home directory.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; nexus-fuse job logs 1 --mount mnt >&2' ERR
trap 'fusermount3 -uqz mnt || true' EXIT
eval "$POLLING"

DAEMON_SECRET=hunter2 nexus-fuse mount mnt --data data
mkdir -p mnt/app/open
touch mnt/app/program
nexus-fuse job submit --wait --write mnt/app -- bash -c "$CONFINED" bash "$UID" "$PWD/mnt/app" "$PWD/data/services"
[ "$(cat mnt/app/program)" = "$UID" ]

nexus-fuse user add bob --level operator --mount mnt
nexus-fuse grant bob editor mnt/app
token=$(nexus-fuse token create bob --mount mnt)
refusal=$(NEXUS_TOKEN=$token nexus-fuse job submit --wait --write mnt/app -- true || true)
[[ $refusal == *"only a daemon or worker of root can switch to another user"* ]]

nexus-fuse job submit --write mnt/app -- sh -c 'echo started; sleep 600'
has_started() { [[ $(nexus-fuse job logs 3 --mount mnt) == started ]]; }
wait_until has_started
nexus-fuse umount mnt
nexus-fuse fsck data
