#!/usr/bin/env bash
# The tests of lifecycle.rs that mount in the background. The argument names one. It runs in a private mount namespace,
# so that logs, sockets and the mount helper stay out of the machine's directories.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
work=$PWD
trap 'umount --lazy "$work/mnt" "$work/home/mnt" 2>/dev/null || true' EXIT

# Copies of other tests' mounts would keep their daemons from exiting.
tac /proc/self/mounts | while read -r _ point type _; do
    case $type in fuse.*) umount --internal-only --lazy --no-canonicalize "$point" 2>/dev/null || true ;; esac
done
mkdir bin
touch bin/nexus-fuse
mount --bind "$PROGRAM" bin/nexus-fuse
for dir in /run /var/log; do mount --no-mtab -t tmpfs none $dir; done
export PATH=$work/bin:$PATH

prints() {
    local output
    output=$("${@:2}" 2>&1 || true)
    [[ $output == *"$1"* ]] || { echo "${*:2} printed: $output" >&2; return 1; }
}
fails() { ! "$@" >/dev/null 2>&1; }
eval "$POLLING"
has_no_daemon() { [ -z "$(ls -A /run/nexus-remote)" ]; }

background() {
    # A pipe can be read only once, and only by the command.
    prints "view of user:bob" nexus-fuse mount "$work/mnt" --server "$SERVER" --token-file <(cat "$TOKEN")
    prints "$SERVER fuse.nexus-remote rw,nosuid,nodev" findmnt --raw -no SOURCE,FSTYPE,OPTIONS mnt
    echo "by the client" >mnt/made
    grep -q "is mounted on" /var/log/nexus/*-mnt.log
    fails grep -qsFf "$TOKEN" /proc/[0-9]*/cmdline /var/log/nexus/*
    prints "already" nexus-fuse mount mnt --server "$SERVER" --token-file "$TOKEN"
    nexus-fuse status
    prints user:bob env --chdir mnt nexus-fuse whoami
    # A path must never be taken for one nearer to the root.
    mkdir -p mnt/dir/sub bound
    mount --bind mnt/dir bound
    nexus-fuse agent add bound --read bound/sub
    umount bound
    prints /dir/sub env --chdir mnt nexus-fuse agent show bound
    fails env --chdir mnt/dir nexus-fuse --server "$SERVER" --token-file "$TOKEN" agent add wide --read .
    prints "root of the view" env --chdir mnt/dir nexus-fuse --server "$SERVER" --token-file "$TOKEN" rm made
    nexus-fuse mount mnt -o remount,ro
    fails touch mnt/other
    nexus-fuse mount mnt -o remount,rw
    touch mnt/other
    nexus-fuse umount mnt
    has_no_daemon
    [ ! -e mnt/made ]
}

fstab() {
    mkdir over mnt
    mount -t tmpfs none over
    mkdir over/up over/work
    sbin=$(readlink -f /sbin)
    mount -t overlay none -o "lowerdir=$sbin,upperdir=over/up,workdir=over/work" "$sbin"
    ln -sf "$work/bin/nexus-fuse" /sbin/mount.fuse.nexus
    # An option of remote mounts makes the source an address, even without a token.
    prints token mount -t fuse.nexus -o server_timeout=30 "$SERVER" "$work/mnt"
    echo "$SERVER $work/mnt fuse.nexus token_file=$TOKEN,server_timeout=30,_netdev 0 0" >fstab
    mount --fstab fstab --all
    # The second run recognises the mount.
    mount --fstab fstab --all
    echo "by the client" >mnt/made
    mount --fstab fstab -o remount,ro "$work/mnt"
    fails touch mnt/other
    umount mnt
    wait_until has_no_daemon
}

ordinary_user() {
    # /dev/fuse may be restricted to root.
    mkdir dev home
    mount -t tmpfs none dev
    mknod -m 666 dev/null c 1 3
    mknod -m 666 dev/urandom c 1 9
    mknod -m 666 dev/fuse c 10 229
    mount --bind dev /dev
    cp "$TOKEN" home/token
    chown -R 65534:65534 home
    cd home
    as_user() { HOME=$PWD XDG_STATE_HOME='' setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
    as_user nexus-fuse mount "$PWD/mnt" --server "$SERVER" --token-file token
    as_user sh -c 'echo "by the client" >mnt/made'
    [ "$(as_user stat -c %u mnt mnt/made | uniq)" = 65534 ]
    prints user:bob as_user env --chdir mnt nexus-fuse whoami
    as_user nexus-fuse umount mnt
    grep -q "is mounted on" .local/state/nexus/.remote/*-mnt.log
    [ -z "$(find .local -type s)" ]
}

"$1"
