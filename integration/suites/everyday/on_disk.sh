#!/usr/bin/env bash
# Runs a command in `disk`, a new file system of the kind $1 below the current directory. The caller provides a private
# mount namespace, which takes it away.
set -euo pipefail
kind=$1
shift
chmod 755 .
mkdir disk
truncate -s 4G image
case $kind in
    ext4 | xfs)
        "mkfs.$kind" -q image
        mount -o loop image disk
        ;;
    btrfs)
        mkfs.btrfs -q image >/dev/null
        mount -o loop,compress=zstd image disk
        # The project and the saved versions are in different subvolumes, between which no link can be made.
        for name in work home; do btrfs -q subvolume create "disk/$name"; done
        ;;
    overlayfs)
        mkdir lower upper work
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work none disk
        ;;
    exfat)
        # Only the project is on it, as on a Windows drive in WSL.
        mkfs.exfat image >/dev/null
        mkdir disk/work
        loop=$(losetup -f --show image)
        mount.exfat-fuse "$loop" disk/work >/dev/null
        losetup -d "$loop"
        trap 'umount --lazy disk/work' EXIT
        ;;
    gocryptfs)
        mkdir cipher
        "${GOCRYPTFS:=gocryptfs}" -q -init -scryptn 10 -extpass 'echo invented' cipher
        # Its signal says that it has mounted, and ends the wait.
        trap : USR1
        "$GOCRYPTFS" -q -fg -nosyslog -allow_other -notifypid $$ -extpass 'echo invented' cipher disk &
        server=$!
        wait "$server" || mountpoint -q disk
        trap 'umount --lazy disk; wait "$server"' EXIT
        ;;
esac
(cd disk && NEXUS_TEST_DIR=$PWD "$@")
