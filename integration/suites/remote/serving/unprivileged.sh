#!/bin/bash
# Serves the default volume as the user "nobody", without /dev/fuse. Runs as root in a private mount namespace.
set -euo pipefail

# Copies of other cases' mounts would keep their daemons from exiting.
awk '/ - fuse\.nexus/ { print $5 }' /proc/self/mountinfo | tac | xargs -r -n 1 umount -i -c -l 2> /dev/null || true
chmod 755 .
mkdir bin dev home
mount -t tmpfs none dev
mknod -m 666 dev/null c 1 3
mknod -m 666 dev/urandom c 1 9
mount --bind dev /dev
touch bin/nexus-fuse
mount --bind "$PROGRAM" bin/nexus-fuse
chown 65534:65534 home
export HOME=$PWD/home PATH=$PWD/bin:$PATH
unset NEXUS_DATA XDG_STATE_HOME XDG_CONFIG_HOME
cd home

nobody=(setpriv --reuid 65534 --regid 65534 --clear-groups nexus-fuse)
n() { "${nobody[@]}" "$@"; }
has() { grep -F -- "$1" > /dev/null || { echo "line ${BASH_LINENO[0]}: the output lacks: $1" >&2; exit 1; }; }

mkfifo ready
"${nobody[@]}" serve --listen 127.0.0.1:0 > ready &
server=$!
trap 'kill -KILL "$server"' EXIT
read -r line < ready
address=${line#listening on }
bob() { n --server "$address" --token-file bob.token "$@"; }

n token create user:bob 2>&1 > bob.token | has 'grant bob editor /'
bob whoami | has 'user:bob (agent)'
echo hello > hello
n cp hello nexus:/hello
[[ -z $(bob ls /) ]]
n grant bob editor /
data=$(dirname "$(find "$HOME" -type s -print -quit)")
n token create user:eve --mount "$data" 2>&1 | has "grant eve editor / --mount $data"
n grant eve editor / --mount "$data"
bob cat hello | has hello
n status | has "listening on $address"
n whoami --token-file bob.token | has user:bob
(n mount point 2>&1 || true) | has 'mount it with --server'

kill -TERM "$server"
wait "$server"
trap - EXIT
n fsck | has 'no damage'
