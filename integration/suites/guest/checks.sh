#!/usr/bin/env bash
# Installs the package, and runs the functions that the arguments name.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND"; journalctl -q -n 30 --no-pager' ERR

# The unit mounts, reloads without closing files, and outlives a job that is killed for its memory.
unit() {
    mkdir /run/systemd/system/nexus@team.service.d
    printf '[Service]\nMemoryMax=500M\nMemorySwapMax=0\n' >/run/systemd/system/nexus@team.service.d/limit.conf
    systemctl daemon-reload
    systemctl start nexus@team
    mkdir /mnt/team/app
    exec 3>/mnt/team/log
    systemctl reload nexus@team
    echo reloaded >&3
    daemon=$(cut -d' ' -f2 /var/lib/nexus/team/LOCK | head -1)
    nexus-fuse job submit --wait --write /mnt/team/app -- dd if=/dev/zero of=/dev/null bs=700M count=1 && false
    dmesg | grep 'Killed process.*(dd)'
    echo alive >&3
    exec 3>&-
    [ "$(cut -d' ' -f2 /var/lib/nexus/team/LOCK | head -1)" = "$daemon" ]
    systemctl stop nexus@team
    findmnt /mnt/team && false
    nexus-fuse fsck /var/lib/nexus/team
}

# mount(8) is silent, also right after an unmount that does not wait for the daemon.
fstab() {
    mkdir /mnt/files
    echo '/srv/files /mnt/files fuse.nexus noatime,nofail 0 0' >/etc/fstab
    systemctl daemon-reload
    [ -z "$(mount /mnt/files 2>&1)" ]
    echo kept >/mnt/files/file
    umount --internal-only /mnt/files
    [ -z "$(mount /mnt/files 2>&1)" ]
    grep -x kept /mnt/files/file
    umount /mnt/files
}

automount() {
    echo '/srv/files /mnt/files fuse.nexus noauto,x-systemd.automount 0 0' >/etc/fstab
    systemctl daemon-reload
    systemctl start mnt-files.automount
    timeout -s KILL 120 grep -x kept /mnt/files/file
    systemctl stop mnt-files.automount mnt-files.mount
}

kernel() {
    nexus-fuse mount /mnt/first --data /srv/kernel
    nexus-fuse mount /mnt/second --data /srv/kernel
    python3 /opt/kernel.py /mnt/first /mnt/second
    nexus-fuse umount /mnt/second
    nexus-fuse umount /mnt/first
}

tour() {
    mkdir -p /srv/tour /usr/share/doc/data
    echo text >/usr/share/doc/data/file
    cp /opt/nexus-s3-server /usr/bin/
    cp /opt/*.md /srv/tour
    cd /srv/tour
    BINARY=/usr/bin/nexus-fuse unshare --net --pid --fork --kill-child --mount-proc python3 /opt/tour.py
}

uname -r
dpkg -i /opt/*.deb
for check; do
    "$check"
    echo "passed: $check"
done
