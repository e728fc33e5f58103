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

# Runs cases of the services suite with the project and the home directory on NFS 4, from the machine's own server.
nfs() {
    mkdir /srv/nfs /mnt/nfs
    systemctl start nfs-server
    exportfs -o rw,no_root_squash,no_subtree_check localhost:/srv/nfs
    # It refuses if its grace period is over already.
    echo Y >/proc/fs/nfsd/v4_end_grace 2>/dev/null || true
    # With the share still mounted, the machine would hang at its shutdown.
    trap 'umount --lazy /mnt/nfs' EXIT
    mount -t nfs4 localhost:/srv/nfs /mnt/nfs
    for name in of_commits_keeps_what_the_owner_committed_meanwhile never_drops_what_the_owner_wrote_after_the_branch_began \
        separates_lines_and_brings_back_what_the_owner_wrote sets_back_refs_and_the_index takes_back_named_paths \
        treats_a_database_as_a_unit; do
        mkdir "/mnt/nfs/$name"
        env -C "/mnt/nfs/$name" SITE=tracked REF_FORMAT=files BINARY=/usr/bin/nexus-fuse python3 /opt/cases.py "$name"
        echo "passed: $name"
    done
}

# usage: hits LIMIT ARGUMENT...     `run` fails, and names the limit.
hits() {
    local limit=$1 status=0
    shift
    timeout -s KILL 300 nexus-fuse run --project "$PWD" "$@" 2>../stderr || status=$?
    cat ../stderr
    [ "$status" != 0 ]
    grep -q "hit the $limit limit" ../stderr
}

# The limits hold for the current user, wherever in the cgroup tree this runs.
check_limits() {
    cd "$(mktemp -d -p /var/tmp)"
    mkdir project
    cd project
    nexus-fuse run --project "$PWD" --memory 64M --pids 10 -- cat /proc/self/cgroup 2>&1 | tee ../output
    grep -Eq "$1" ../output
    grep 'hit the' ../output && false
    hits memory --memory 64M -- dd if=/dev/zero of=/dev/null bs=200M count=1
    hits memory --memory 64M -- dd if=/dev/zero of=/tmp/file bs=1M count=200
    # shellcheck disable=SC2016
    hits process --pids 10 -- sh -c 'for _ in $(seq 30); do sleep 60 & done'
    # Not every systemd delegates the cpu controller to users.
    if nexus-fuse run --project "$PWD" --cpus 0.2 -- sh -c 'timeout 3 sh -c "while :; do :; done"; true' 2>../stderr; then
        grep 'hit the processor limit' ../stderr
    else
        grep -e '--cpus cannot be enforced: .* has no cpu controller' ../stderr
        [ "$UID" != 0 ]
    fi
}

add_user_bus() {
    # The disk lacks the package dbus-user-session, which consists of these two units.
    printf '[Socket]\nListenStream=%%t/bus\n' >/etc/systemd/user/dbus.socket
    printf '[Unit]\nRequires=dbus.socket\n[Service]\nExecStart=%s\n' \
        'dbus-daemon --session --address=systemd: --nofork --nopidfile --systemd-activation' >/etc/systemd/user/dbus.service
    systemctl --global add-wants sockets.target dbus.socket
}

# Limits in cgroup v2: in a scope of the system, in a delegated subtree, and in a scope of a user who has logged in.
limits() {
    local script
    script=$(mktemp -p /var/tmp)
    { declare -f hits check_limits; echo 'set -euxo pipefail; check_limits "$@"'; } >"$script"
    chmod a+r "$script"
    bash "$script" '^0::/system.slice/nexus-run-.*scope/nexus-run-'

    # shellcheck disable=SC2016
    systemd-run --scope --unit delegated --property Delegate=yes bash -ec \
        'cd /sys/fs/cgroup/system.slice/delegated.scope; mkdir main; echo $$ >main/cgroup.procs; exec bash "$@"' \
        - "$script" '/delegated.scope/nexus-run-'

    add_user_bus
    useradd --create-home --shell /bin/bash limited
    runuser --login limited --command "bash $script '/user@.*/nexus-run-.*scope/nexus-run-'"

    # systemd removes a scope shortly after its last process has ended.
    # shellcheck disable=SC2016
    timeout 60 sh -c 'while [ -n "$(find /sys/fs/cgroup -name "nexus-run-*")" ]; do sleep 1; done'
}

# A run keeps its files when the unit that has started their daemon stops. $1 is --system or --user.
check_other_unit() {
    cd "$(mktemp -d -p /var/tmp)"
    mkdir first second
    systemd-run "$1" --scope --unit editor nexus-fuse run --project first -- sh -c 'touch up; exec sleep 600' &
    timeout 200 sh -c 'until [ -e first/up ]; do sleep 1; done'
    nexus-fuse run --project second -- sh -c 'touch up; while [ -e up ]; do sleep 1; done; echo kept >result' 2>said &
    timeout 200 sh -c 'until [ -e second/up ]; do sleep 1; done'
    systemctl "$1" stop editor.scope
    rm second/up
    wait $!
    grep -x kept second/result
    if grep 'loses its files' said; then false; fi
}

other_units() {
    check_other_unit --system
    add_user_bus
    useradd --create-home --shell /bin/bash dev
    runuser --login dev --command "set -ex; $(declare -f check_other_unit); check_other_unit --user"

    # This user's services have no manager to ask, so the second is warned.
    useradd --create-home builder
    install -d -o builder /srv/build
    systemd-run --unit build --uid builder nexus-fuse run --project /srv/build -- sh -c 'touch up; exec sleep 600'
    timeout 200 sh -c 'until [ -e /srv/build/up ]; do sleep 1; done'
    systemd-run --pipe --uid builder nexus-fuse run --project /srv/build -- true 2>&1 </dev/null |
        grep 'loses its files if build.service stops'
    systemctl stop build
}

# An automount is readable, read-only and filtered. One that fails is named.
automounted_tools() {
    mkdir -p /srv/export /srv/project
    echo tool >/srv/export/tool
    echo key >/srv/export/key
    systemd-mount --automount=yes --fsck=no --type none --options bind /srv/export /srv/tools
    systemd-mount --automount=yes --fsck=no --type tmpfs --options invalid none /srv/broken
    nexus-fuse run --project /srv/project --hide /srv/export/key -- \
        sh -c 'grep tool /srv/tools/tool && ! grep key /srv/tools/key && ! touch /srv/tools/new' 2>&1 | tee /tmp/said
    grep 'not mounted yet at /srv/broken:' /tmp/said
}

# usage: mount_and_hang_up USER     The user logs in on a terminal and mounts a volume. Then the terminal is closed.
mount_and_hang_up() {
    python3 - "$1" <<'END'
import os, pty, sys
pid, terminal = pty.fork()
if pid == 0:
    os.execvp("runuser", ["runuser", "--login", sys.argv[1]])
os.write(terminal, b"mkdir files store; nexus-fuse mount files --data data --store file://$PWD/store --store-backup 1h; echo status=$?.\n")
said = b""
while b"status=0." not in said:
    assert b"status=1." not in said and b"status=2." not in said, said
    said += os.read(terminal, 1000)
os.close(terminal)
os.waitpid(pid, 0)
END
}

# A daemon that was mounted by hand outlives its terminal, and makes its last backup at shutdown.
logout_and_shutdown() {
    useradd --create-home --shell /bin/bash visitor
    for user in root visitor; do mount_and_hang_up $user; done
    timeout 100 sh -c 'while loginctl show-user visitor -p State | grep -x "State=\(active\|online\)"; do sleep 1; done'
    echo last words >/root/files/file
    runuser -u visitor -- sh -c 'echo last words >/home/visitor/files/file'

    # This unit runs after all sessions have been stopped, and gives the verdict.
    cat >/run/verify <<'END'
for home in /root /home/visitor; do
    [ -z "$(findmnt $home/files)" ]
    cp -r $home/store $home/copy
    nexus-fuse restore file://$home/copy --data $home/restored
    nexus-fuse mount $home/files --data $home/restored
    grep -x 'last words' $home/files/file
    nexus-fuse umount $home/files
done
END
    cat >/run/systemd/system/verify.service <<'END'
[Unit]
DefaultDependencies=no
After=shutdown.target umount.target
Before=final.target

[Service]
Type=oneshot
ExecStart=bash -c 'bash -e /run/verify >/dev/ttyS1 2>&1; echo "exit status $$?" >/dev/ttyS1'
END
    systemctl add-wants --runtime final.target verify.service
    systemctl poweroff
    sleep infinity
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
