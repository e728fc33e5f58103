#!/usr/bin/env bash
# How often a client with a delegation waits for its server, and what it prefetches to wait less.

# fill DIR COUNT TEXT: files that have the text and their number.
fill() {
    mkdir -p "$1"
    for number in $(seq "$2"); do echo "$3 $number" >"$1/f$number"; done
}
below() { [ "$1" -lt "$2" ] || { echo "expected less than $2, and got $1" >&2; return 1; }; }
# trips_below LIMIT COMMAND...
trips_below() {
    local before
    before=$(client mnt round_trips)
    "${@:2}"
    below $(($(client mnt round_trips) - before)) "$1"
}
# logged OP TEXT: the number of such events.
logged() { hub log --op "$1" --json | { grep -c "$2" || true; }; }

test_few_round_trips() {
    for dir in {a,b}/{c,d,e}; do fill "tree/$dir" 20 "$dir"; done
    git -C tree init -q
    git -C tree add .
    git -C tree commit -qm first
    git -C tree gc -q
    rm -r tree/.git/hooks
    # The index has other inode numbers than the copy, so git reads every file, as it does under another user id.
    cp -r tree "$HUB/app/tree"
    fork task
    with task mount mnt -o delegate
    trips_below 40 grep -r --exclude-dir .git . mnt/tree >found
    nexus-fuse umount mnt
    is "$(sort found)" "$(grep -r --exclude-dir .git . tree | sed 's|^|mnt/|' | sort)"
    is "$(logged open /tree/)" 120

    with task mount mnt -o delegate
    trips_below 60 git -C mnt/tree status --porcelain >changes
    is "$(cat changes)" ""
    trips_below 20 cp -r mnt/tree/a mnt/copy
    diff -r tree/a mnt/copy
    find mnt/copy -printf '%P %s %b %T@ %C@\n' | sort >seen
    nexus-fuse umount mnt
    with task mount mnt
    find mnt/copy -printf '%P %s %b %T@ %C@\n' | sort | diff seen -
    nexus-fuse umount mnt
}

test_prefetch_rights() {
    fill "$HUB/app/src" 10 public
    fill "$HUB/app/src/keys" 3 private
    echo private | tee "$HUB"/app/{src/server.pem,src/.netrc,docs/plan}
    hub agent add worker --write "$HUB/app/src" --hide '**/keys' --hide '**/*.pem'
    fork task
    with task mount mnt -o "delegate,cache_dir=$WORK/cache"
    cat mnt/src/f{1..3}
    is "$(logged prefetch /app/)" 0
    cat mnt/src/f4
    nexus-fuse umount mnt
    # The disk cache has all that the client has got, and the log tells that from what was opened.
    refused "" grep -r private cache
    is "$(logged prefetch /app/)" $(($(grep -rlE 'public|one' cache | wc -l) - 3))
    is "$(logged open /app/)" 4
    is "$(logged denied /app/)" 0
    prints "src/f4 [branch task]" hub log --op prefetch

    with task mount mnt -o delegate
    cat mnt/src/f{1..4}
    hub agent suspend worker
    wait_until refused "" stat mnt/src/f9
    refused "" cat mnt/src/f9
    hub agent resume worker
    wait_until cat mnt/src/f9
    nexus-fuse umount mnt
}

test_prefetch_changes() {
    fill "$HUB/app/src" 10 old
    fork task
    with task mount mnt -o delegate,cache
    cat mnt/src/f{1..4}
    prints src/f4 hub log --op prefetch
    echo "new 5" >mnt/src/f5
    printf new 1<>mnt/src/f6
    truncate -s 3 mnt/src/f7
    cp mnt/src/f6 mnt/src/f8
    for number in 5 6 8 7; do dd if=mnt/src/f$number iflag=direct status=none; done >found
    is "$(cat found)" $'new 5\nnew 6\nnew 6\nold'
    with task mount mnt2
    printf new 1<>mnt2/src/f9
    touch -r "$HUB/app/src/f9" mnt2/src/f9
    nexus-fuse umount mnt2
    wait_until sh -c 'ls mnt && nexus-fuse status mnt | grep -E "Delegation:? +held"'
    is "$(cat mnt/src/f9)" "new 9"
    nexus-fuse umount mnt
}

test_large_directory() {
    fill "$HUB/app/top/large/sub" 2 old
    mkdir "$HUB"/app/top/large/d{1..260}
    fork task
    with task mount mnt -o delegate
    trips_below 16 sh -c 'echo new >mnt/top/large/sub/f1'
    below "$(client mnt known_files)" 20
    mv mnt/top mnt/src/moved
    is "$(cat mnt/src/moved/large/sub/f1)" new
    # Further lookups make the listing worth its cost.
    trips_below 20 stat mnt/src/moved/large/d{1..260} >/dev/null
    nexus-fuse umount mnt
    is "$(hub cat /src/moved/large/sub/f1 --branch task)" new
}

test_copy_between_stores() {
    hub store add second "file://$WORK/store"
    hub place "$HUB/app/docs" second
    fork task
    with task mount mnt -o delegate
    cp mnt/src/a mnt/docs/copy
    nexus-fuse umount mnt
    is "$(hub cat /docs/copy --branch task)" one
}

test_released_delegation() {
    fill tree 20 text
    read_and_copy() {
        diff -r tree mnt/tree
        cp -r mnt/tree mnt/copy
        diff -r tree mnt/copy
        nexus-fuse umount mnt
    }
    cp -r tree "$HUB/app"
    fork task
    "$RELEASED" --server "$SERVER" --token-file task mount mnt -o delegate
    wait_until sh -c 'ls mnt && nexus-fuse status mnt | grep -E "Delegation:? +held"'
    read_and_copy

    "$RELEASED" --server "$SERVER" --token-file task mount mnt -o delegate,transport=device
    exec 3>mnt/open
    prints "is version $("$RELEASED" --version | cut -d ' ' -f 2)" nexus-fuse restart mnt
    nexus-fuse restart mnt --binary "$PROGRAM"
    echo upgraded >&3
    exec 3>&-
    nexus-fuse umount mnt
    is "$(hub cat /open --branch task)" upgraded

    "$RELEASED" serve --data old --listen 127.0.0.1:0 >old.log 2>&1 &
    wait_until grep "listening on" old.log
    SERVER=$(grep -o '127.0.0.1:[0-9]*' old.log | head -1)
    old() { "$RELEASED" --mount old "$@"; }
    tar -c tree | old import /app
    old agent add worker --write /app
    old branch create /app task
    old token create agent:worker --branch task >"$WORK/task"
    with task mount mnt -o delegate
    read_and_copy
    kill $!
    wait $!
}
