#!/usr/bin/env bash
# Shell functions for the fixtures that have a home directory with a private volume. Read services.sh first.

unset "${!XDG_@}" "${!GIT_@}"
export HOME=/var/opt/disk/home LC_ALL=C
PRIVATE=$HOME/.local/state/nexus/.private
RECORDING_OFFSET_SEC=$((-1000 * 86400))
mkdir disk

# Ends the private volume's daemon, and waits until it has closed the volume.
stop_daemon() {
    kill "$(awk '$1 == "pid" { print $2 }' "$PRIVATE/volume/LOCK")"
    flock "$PRIVATE/volume/LOCK" true
}

# Mounts an empty disk for the program $1 to write to. A run refers to files by their inode numbers and times of creation,
# which only the image of a file system keeps.
create_disk() {
    truncate --size 1G disk.img
    mkfs.ext4 -q -b 4096 -N 2048 -O ^has_journal,^resize_inode disk.img
    mount -o loop disk.img disk
    # The test runs after another boot, even on this machine.
    echo 00000000-0000-4000-8000-000000000000 >boot_id
    mount --bind boot_id /proc/sys/kernel/random/boot_id
    use_with_clock "$1" $RECORDING_OFFSET_SEC
}

# Writes the disk and the directory `recorded` to the archive $1. The daemons must have ended.
archive_disk() {
    echo $((EPOCHSECONDS + RECORDING_OFFSET_SEC)) >recorded/time
    find disk -name 'daemon.log*' -delete
    sync disk
    fstrim disk
    umount disk
    tar --create --sparse --sort=name --numeric-owner disk.img recorded | xz -9 >"$1"
}

# Starts the program $1 as the private volume's daemon, with its clock moved by $2 seconds.
start_daemon() {
    local faketime=(/usr/lib/*/faketime/libfaketimeMT.so.1)
    (
        FAKETIME=$(printf %+d "$2")
        export LD_PRELOAD=${faketime[0]} FAKETIME FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
        exec -a nexus-private "$1" "$PRIVATE/volume" >daemon-ready
    ) &
    wait_until test -s daemon-ready
}

# Mounts the disk in the archive $2 for the program $1.
open_disk() {
    tar --extract --file "$2"
    mount -o loop disk.img disk
    # Runs expire, so the test always runs an hour after the recording.
    use_with_clock "$1" $(($(cat recorded/time) + 3600 - EPOCHSECONDS))
    # A private daemon that a command starts gets no LD_PRELOAD, so the release's had the true time. This one goes on from there.
    start_daemon "$1" $(($(cat recorded/time) - RECORDING_OFFSET_SEC + 1 - EPOCHSECONDS))
}
