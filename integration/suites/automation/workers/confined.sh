#!/usr/bin/env bash
# A job that checks its own confinement. Its arguments are its Unix user, its directory, and what it must not read.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
uid=$1
cd "$2"
shift 2

fails() {
    if "$@"; then
        echo "this has succeeded: $*" >&2
        exit 1
    fi
}

[ "$(id -u)" = "$uid" ]
[ "$uid" = 0 ] || [[ " $(id -G) " != *" 0 "* ]]
grep -q '^CapEff:\s0*$' /proc/self/status
fails touch /var/tmp/by-a-job
for path; do
    fails test -r "$path" -a -s "$path"
done
fails grep -qs DAEMON_SECRET /proc/[0-9]*/environ
[ "$(cd /proc/self/fd && echo *)" = '0 1 2 3' ]
fails sh -c ': </dev/tty'
[ -z "$(cat /dev/stdin)" ]
echo output >/dev/stdout
touch /tmp/file "$HOME/file"

touch "open/by-$uid"
chmod 4755 "open/by-$uid"
fails mknod open/device c 1 3
if [ "$uid" = 40001 ]; then
    fails chmod 4755 program
else
    echo "$uid" >>program
    [ "$uid" = 0 ] || chmod 4755 program
fi
