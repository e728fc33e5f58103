#!/usr/bin/env bash
# What the other scripts here share. They are appended to it, and run in a private mount namespace, so that logs, sockets
# and caches stay out of the machine's directories. HUB is the server's own mount.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
export WORK=$PWD
clean_up() {
    exec 3>&- 4>&-
    jobs -p | xargs -r kill 2>/dev/null || true
    for point in "$WORK"/mnt*; do umount --lazy "$point" 2>/dev/null || true; done
}
trap clean_up EXIT

# Copies of other tests' mounts would keep their daemons from exiting.
tac /proc/self/mounts | while read -r _ point type _; do
    [[ $type != fuse.* || $point == "$HUB" ]] || umount --internal-only --lazy --no-canonicalize "$point" 2>/dev/null || true
done
mkdir bin
touch bin/nexus-fuse
mount --bind "$PROGRAM" bin/nexus-fuse
for dir in /run /var/log /var/cache; do mount --no-mtab -t tmpfs none $dir; done
export PATH=$WORK/bin:$PATH
export GIT_AUTHOR_NAME=a GIT_AUTHOR_EMAIL=a@example.com GIT_COMMITTER_NAME=a GIT_COMMITTER_EMAIL=a@example.com

# prints TEXT COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) || { echo "${*:2} failed: $output" >&2; return 1; }
    [[ $output == *"$1"* ]] || { echo "${*:2} printed: $output" >&2; return 1; }
}
# refused TEXT COMMAND...
refused() {
    local output
    ! output=$("${@:2}" 2>&1) || { echo "${*:2} succeeded: $output" >&2; return 1; }
    [[ $output == *"$1"* ]] || { echo "${*:2} printed: $output" >&2; return 1; }
}
is() { [ "$1" = "$2" ] || { echo "expected '$2', and got '$1'" >&2; return 1; }; }
# A command of the volume's owner.
hub() { env --chdir "$HUB" nexus-fuse "$@"; }
# with TOKEN COMMAND...: a command that goes to the server, with the token in that file.
with() { nexus-fuse --server "$SERVER" --token-file "$WORK/$1" "${@:2}"; }
# client MOUNT KEY: a number in the state of a client's daemon.
client() { nexus-fuse status "$1" --json | grep -o "\"$2\": *[0-9]*" | head -1 | grep -o '[0-9]*$'; }
# user NAME ROLE DIR: also writes the user's token to the file NAME.
user() {
    hub user add "$1"
    hub grant "$1" "$2" "$HUB/$3"
    hub token create "$1" >"$WORK/$1"
}
# fork NAME FLAG...: a branch of app, with its token in the file NAME.
fork() {
    hub branch create "$HUB/app" "$@"
    hub token create agent:worker --branch "$1" >"$WORK/$1"
}

mkdir -p "$HUB"/{app/{src,docs},other}
echo one >"$HUB/app/src/a"
echo manual >"$HUB/app/docs/manual"
echo KEY=1 >"$HUB/app/.env"
echo private >"$HUB/other/file"
