#!/usr/bin/env bash
# An ordinary user mounts a volume and a view of it. It runs in that user's home directory.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
trap 'fusermount3 -uqz view || true; fusermount3 -uqz mnt || true' EXIT

nexus-fuse mount mnt --data data
mkdir mnt/team
echo shared >mnt/team/file
echo private >mnt/secret
nexus-fuse user add bob --mount mnt
nexus-fuse grant bob editor mnt/team
[[ $(nexus-fuse token create user:eve --mount ./data 2>&1) == *"grant eve editor $(realpath mnt)"* ]]
nexus-fuse mount view --data data --as bob

[ "$(ls -A view)" = team ]
[ "$(cat view/team/file)" = shared ]
[ ! -e view/secret ]
echo new >view/team/new
[ "$(cat mnt/team/new)" = new ]
[[ $(nexus-fuse log --mount mnt --user bob --op create) == */mnt/team/new* ]]

nexus-fuse revoke bob mnt/team
[ ! -e view/team/file ]
nexus-fuse umount view
nexus-fuse umount mnt
nexus-fuse fsck data
