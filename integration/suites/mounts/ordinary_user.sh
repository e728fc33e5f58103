#!/usr/bin/env bash
# The tests of ordinary_user.rs, which sets their variables. The argument names one.
set -Eeuo pipefail
trap 'tail -qn 3 ./*.log >&2; echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
declare -A daemons

eval "$POLLING"

holds() { [ "$(cat "$1")" = "$2" ]; }
prints() { [[ $("${@:2}") == *"$1"* ]]; }
is_empty() { [ -z "$(ls -A "$1")" ]; }

# The daemon stays in this process group, so that it ends with the test.
start() {
    mkdir -p "$1"
    nexus-fuse mount --foreground --data "$1.data" "$@" >>"$1.log" 2>&1 &
    daemons[$1]=$!
    wait_until prints "\"$PWD/$1\"" nexus-fuse status --json "$1"
    wait_until nexus-fuse zone ls --mount "$1"
}

stop() {
    nexus-fuse umount "$1"
    wait "${daemons[$1]}"
    if grep -E ' ERROR |panicked' "$1.log"; then return 1; fi
    nexus-fuse fsck --deep "./$1.data" >/dev/null
}

has_no_nested_mounts() { ! grep -E " $PWD/[ab]/" /proc/self/mounts; }

# Neither rename(2) nor link(2) takes the file $1 to the name $2.
is_cross_device() {
    python3 - "$@" <<'END'
import errno, os, sys
for call in os.rename, os.link:
    try:
        call(*sys.argv[1:])
        sys.exit(f"{call.__name__} succeeded")
    except OSError as error:
        assert error.errno == errno.EXDEV, error
END
}

zones() {
    start a --listen "$ADDRESS_A"
    start b --listen "$ADDRESS_B" -o consistency=strict
    mkdir a/project
    echo before >a/project/file
    echo local >a/local
    # These hold the lock of the directory in which the zone is about to appear.
    (until [ -e shared ]; do mkdir a/busy && rmdir a/busy; done) &
    busy=$!
    invitation=$(nexus-fuse share a/project)
    touch shared
    wait "$busy"
    nexus-fuse join "$invitation" b/project
    holds a/project/file before
    holds b/project/file before
    has_no_nested_mounts

    python3 -c "$COHERENCE" "zone changes" a/project b/project
    echo after >b/project/file
    holds a/project/file after
    python3 -c "$LOCKS" conflicts a/project b/project
    python3 -c "$LOCKS" conflicts b/project a/project
    is_cross_device a/local a/project/local
    is_cross_device a/project/file a/file

    prints "$PWD/b/project" nexus-fuse zone ls --mount b
    prints project nexus-fuse zone status b/project
    prints project nexus-fuse status a
    prints project nexus-fuse du --cached a/project

    nexus-fuse zone mount project b/again --mount b
    holds b/again/file after
    nexus-fuse zone unmount b/project
    is_empty b/project 2>/dev/null
    holds b/again/file after

    stop b
    start b --listen "$ADDRESS_B"
    wait_until holds b/again/file after
    echo restarted >b/again/file
    holds a/project/file restarted
    has_no_nested_mounts

    nexus-fuse zone leave project --mount b
    [ ! -e b/again/file ]
    echo alone >a/project/file
    stop b
    stop a
}

buckets() {
    start a
    mkdir a/bucket
    echo local >a/local
    nexus-fuse attach s3://bucket/shared a/bucket --endpoint "$ENDPOINT"
    holds a/bucket/marker bucket
    mkdir a/bucket/dir
    echo new >a/bucket/dir/new
    sync a/bucket/dir/new
    holds a/bucket/dir/new new
    has_no_nested_mounts
    prints s3://bucket/shared nexus-fuse status a
    is_cross_device a/local a/bucket/local
    is_cross_device a/bucket/marker a/marker

    stop a
    start a
    wait_until holds a/bucket/dir/new new
    nexus-fuse detach a/bucket
    [ -d a/bucket ]
    is_empty a/bucket
    stop a
}

local_files() {
    start a
    python3 -c "$LOCAL_LOCKS" a
    python3 -c "$LOCKS" reopen a a
    nexus-fuse mount b --data a.data
    mkdir a/ab a/ba
    for pair in "a/ab b/ab" "b/ba a/ba"; do
        read -r one other <<<"$pair"
        python3 -c "$COHERENCE" changes "$one" "$other"
        python3 -c "$COHERENCE" appends "$one" "$other"
        python3 -c "$LOCKS" conflicts "$one" "$other"
        python3 -c "$LOCKS" counter "$one" "$other"
    done
    nexus-fuse umount b
    stop a
}

"$1"
