#!/usr/bin/env bash
# Delegations and the disk cache, on real mounts.

test_programs() {
    git init -q origin
    for number in $(seq 150); do
        mkdir -p "origin/d$((number % 10))"
        seq "$number" "$((number * 40))" >"origin/d$((number % 10))/f$number"
    done
    printf 'all: d1/f1 d2/f2\n\tcat $^ >$@\n' >origin/Makefile
    git -C origin add .
    git -C origin commit -qm first
    fork task
    with task mount mnt -o delegate,cache
    prints "held" nexus-fuse status mnt
    git clone -q --no-local origin mnt/clone
    tar -C origin --exclude .git -cf - . | tar -C mnt/docs -xf -
    is "$(git -C mnt/clone status --porcelain)" ""
    git -C mnt/clone fsck --strict
    make -sC mnt/clone
    prints "up to date" make -C mnt/clone
    python3 -c "
import sqlite3
db = sqlite3.connect('mnt/db')
db.execute('create table t(x)')
for n in range(20):
    db.execute('insert into t values (?)', (n,))
    db.commit()"
    # Names and attributes come from the client's own tree.
    local before
    before=$(client mnt requests)
    find mnt/docs -ls >/dev/null
    for number in $(seq 100); do test ! -e "mnt/docs/missing$number"; done
    [ "$(client mnt requests)" -lt $((before + 20)) ]
    find mnt -printf '%P %y %m %s %n %T@\n' | sort >seen
    nexus-fuse umount mnt

    # The server has made of the changes what the client has shown.
    with task mount mnt
    find mnt -printf '%P %y %m %s %n %T@\n' | sort | diff seen -
    nexus-fuse umount mnt
    hub merge task --all
    diff -r --exclude .git --exclude manual origin "$HUB/app/docs"
    git -C "$HUB/app/clone" fsck --strict
    is "$(python3 -c "import sqlite3; print(*sqlite3.connect('$HUB/app/db').execute('select sum(x) from t').fetchone())")" 190
}

test_recall() {
    fork task
    with task mount mnt1 -o delegate
    cat mnt1/docs/manual
    echo first >mnt1/new
    prints "+first" hub diff task
    prints docs/manual hub log --op open
    test ! -e mnt1/absent
    # Whoever else opens the branch sees all changes, and the client sees theirs.
    echo second >mnt1/new
    is "$(hub cat /new --branch task)" second
    echo there | hub cp - nexus:/absent --branch task
    is "$(cat mnt1/absent)" there

    prints "somebody else has the branch open" with task mount mnt2 -o delegate
    echo third >mnt2/new
    is "$(cat mnt1/new)" third
    prints "not held" nexus-fuse status mnt1
    nexus-fuse umount mnt2
    wait_until sh -c 'ls mnt1 && nexus-fuse status mnt1 | grep -E "Delegation:? +held"'

    echo fourth >mnt1/new
    hub merge task
    is "$(cat "$HUB/app/new")" fourth
    cat mnt1/src/a
    hub token revoke "$(hub token ls | awk '/agent:worker/ { print $1 }')"
    wait_until refused "" cat mnt1/src/a
    refused "" touch mnt1/late
}

test_disk_cache() {
    head -c 6M /dev/urandom >large
    cp large "$HUB/app/large"
    fork first
    fork second
    with first mount mnt -o "delegate,cache_dir=$WORK/cache"
    cmp large mnt/large
    nexus-fuse umount mnt
    is "$(find cache -mindepth 1 -perm /077)" ""

    # Another branch of the same files needs no download. A damaged block does.
    read_with_cache() {
        with second mount mnt -o "delegate,cache_dir=$WORK/cache" >/dev/null
        cmp "$1" mnt/large
        client mnt requests
        nexus-fuse umount mnt
    }
    local cached damaged
    cached=$(read_with_cache large)
    find cache -type f -size +100k -exec dd if=/dev/urandom of={} bs=1 seek=9 count=9 conv=notrunc status=none \;
    damaged=$(read_with_cache large)
    [ "$cached" -lt 10 ]
    [ "$damaged" -gt "$cached" ]

    # A change that keeps the size and the modification time is not missed.
    head -c 6M /dev/urandom >changed
    with second mount mnt
    cp changed mnt/large
    touch -r "$HUB/app/large" mnt/large
    nexus-fuse umount mnt
    read_with_cache changed

    hub agent add blind --write "$HUB/app" --hide '**/large'
    hub token create agent:blind --branch first >blind
    with blind mount mnt -o "delegate,cache_dir=$WORK/cache"
    refused "No such file" cat mnt/large
    nexus-fuse umount mnt

    with first mount mnt -o "cache_dir=$WORK/small,cache_size=2M"
    cmp large mnt/large
    nexus-fuse umount mnt
    [ "$(find small -type f -printf '%s\n' | awk '{ sum += $1 } END { print sum }')" -le $((2 << 20)) ]
    refused "cannot use the cache" with first mount mnt -o "cache_dir=$WORK/large"
}

test_full_quota() {
    fork task --quota 40M
    with task mount mnt -o delegate
    # Room that the server has given away in between is not promised again.
    refused "quota exceeded" python3 -c '
import os
first, second = (os.open(name, os.O_CREAT | os.O_WRONLY) for name in ("mnt/first", "mnt/second"))
os.posix_fallocate(first, 0, 38 << 20)
os.write(second, bytes(4 << 20))
os.write(second, bytes(4 << 20))'
    rm mnt/first mnt/second
    nexus-fuse umount mnt
    hub merge task

    # Closing a mapping reports nothing.
    fork mapped --quota 10M
    with mapped mount mnt -o delegate
    python3 -c '
import mmap, os
file = os.open("mnt/large", os.O_CREAT | os.O_RDWR)
os.ftruncate(file, 20 << 20)
with mmap.mmap(file, 0) as mapping:
    mapping[:] = b"x" * len(mapping)'
    refused "are lost" nexus-fuse umount mnt
    refused "--accept-incomplete" hub merge mapped
}
