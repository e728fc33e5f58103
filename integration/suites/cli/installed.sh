#!/usr/bin/env bash
# What every installation must do, in a temporary directory: keep a file in a volume, and confine and undo a command.
# usage: installed.sh PROGRAM
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
# Installers put links into the path, and those must work too.
program=$(realpath --no-symlinks "$1")
work=$(mktemp -d)
unset "${!XDG_@}" "${!NEXUS_@}"
export HOME=$work/home PATH=/usr/bin:/usr/sbin:/bin:/sbin

clean_up() {
    local lock
    cd /
    for lock in "$work/volume/LOCK" "$HOME/.local/state/nexus/.private/volume/LOCK"; do
        if [ -e "$lock" ] && ! flock --nonblock "$lock" true; then
            kill "$(sed -n 's/^pid //p' "$lock")"
            flock "$lock" true
        fi
    done
    chmod -R u+rwX "$work"
    rm -rf "$work"
}
trap clean_up EXIT

mkdir -p "$work/mount" "$HOME/project"
cd "$work"
"$program" mount mount --data ./volume
echo kept >mount/file
"$program" umount mount
[ ! -e mount/file ]
"$program" mount mount --data ./volume
[ "$(cat mount/file)" = kept ]
"$program" umount mount

cd "$HOME/project"
echo KEY=secret >.env
echo notes >notes.txt
seq 1 9 >lines
"$program" run --preset shell -- sh -ec 'test ! -e .env; rm notes.txt; echo agent >>lines' </dev/null
sed -i s/1/owner/ lines
[ "$("$program" diff | grep '^[-+]\w' | LC_ALL=C sort | xargs)" = '+agent -notes' ]
"$program" undo
[ "$(cat lines notes.txt | xargs)" = 'owner 2 3 4 5 6 7 8 9 notes' ]
