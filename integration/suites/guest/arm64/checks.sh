#!/usr/bin/env bash
# Uses the ARM64 packages in the guest.
# usage: checks.sh 4k|16k FUNCTION...
set -Eeuo pipefail
# For the scripts of compat/, which are slow under emulation.
export WAIT_SECONDS=1200
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR

equal() { [ "$1" = "$2" ] || { echo "expected '$2', got '$1'"; return 1; }; }

# Runs the function $1 as an ordinary user, in that user's home directory.
as_user() {
    setpriv --reuid user --regid user --init-groups --reset-env bash -euxo pipefail -c "$(declare -f equal "$1"); cd; $1"
}

# The installation under the prefix $1 is whole, and mount(8) mounts a volume with it.
check_installation() {
    ls "$1"/share/man/man1/nexus-fuse-mount.1*
    "$1/bin/nexus-fuse" completions bash | cmp - "$1/share/bash-completion/completions/nexus-fuse"
    mount --mkdir -t fuse.nexus /srv/installed /mnt/installed
    equal "$(readlink "/proc/$(sed -n 's/^pid //p' /srv/installed/LOCK)/exe")" "$1/bin/nexus-fuse"
    echo "$1" >/mnt/installed/file
    equal "$(cat /mnt/installed/file)" "$1"
    umount /mnt/installed
}

deb() {
    dpkg --install /opt/*_arm64.deb
    dpkg --status nexus-fuse | grep -E '^Depends: libc6 \(>= [0-9.]+\), libgcc-s1 \(>= [0-9.]+\), fuse3$'
    check_installation /usr
    dpkg --remove nexus-fuse
}

# The functions after `image` use this installation.
tarball() {
    tar -xf /opt/tarball.tar -C /usr/local --strip-components=1 --no-overwrite-dir
    ln -sf /usr/local/sbin/*mount.fuse.nexus /sbin/
    check_installation /usr/local
}

use_wheel() {
    python3 -m pip install --user --break-system-packages --no-index --no-compile /opt/*-manylinux_*_aarch64.whl
    python3 -c 'import nexusfs
with nexusfs.open("volume") as fs: fs.write_text("note", "from Python")'
    .local/bin/nexus-fuse mount ./mounted --data ./volume
    equal "$(cat mounted/note)" 'from Python'
    .local/bin/nexus-fuse umount ./mounted
}

wheel() { as_user use_wheel; }

# The image's default command serves a volume, and its ordinary user mounts that through its fusermount3.
image() (
    cd /opt/bundle
    cp /etc/hosts .
    mv config.json unpacked.json
    cp -a rootfs/var/lib/nexus volume
    python3 /opt/container.py . --fuse --volume "$PWD/volume:/var/lib/nexus" <unpacked.json >config.json
    runc run server &
    until runc exec server nexus-healthcheck &>/dev/null; do
        kill -0 $!
        sleep 5
    done
    runc exec server sh -euxc 'cd; umask 077
        nexus-fuse token create user:bob >token
        nexus-fuse grant bob editor /
        nexus-fuse mount /work --server localhost --token-file token
        echo kept >/work/file
        grep -x kept /work/file
        nexus-fuse umount /work'
    runc kill server TERM
    wait $!
)

# The README's first story. Two volumes stand for the two machines.
share() {
    local name
    mkdir /srv/app
    seq 300000 >/srv/app/numbers
    git -C /srv/app init -q --template=
    git -C /srv/app add numbers
    nexus-fuse mount /mnt/here --data /srv/here --listen 127.0.0.1:7420
    nexus-fuse mount /mnt/there --data /srv/there --listen 127.0.0.1:7421
    cp -a /srv/app /mnt/here/
    nexus-fuse join "$(nexus-fuse share /mnt/here/app)" /mnt/there/app
    diff -r /srv/app /mnt/there/app
    echo there >/mnt/there/app/note
    echo here >>/mnt/here/app/note
    equal "$(xargs </mnt/there/app/note)" 'there here'
    for name in there here; do
        nexus-fuse umount /mnt/$name
        nexus-fuse fsck --deep /srv/$name
    done
}

# The README's second story.
run_and_undo() {
    mkdir demo
    cd demo
    printf 'port = 8080\nworkers = 4\n' >config.toml
    echo KEY=secret >.env
    echo 'Ship on Monday' >notes.txt
    nexus-fuse run --preset shell -- sh -c '! cat .env && ! unshare --user true && grep "^Seccomp:.2" /proc/self/status &&
        rm notes.txt && echo "debug = true" >>config.toml'
    sed -i s/8080/9090/ config.toml
    nexus-fuse diff >../patch
    equal "$(grep '^[-+][^-+]' ../patch | sort | xargs)" '+debug = true -Ship on Monday'
    nexus-fuse undo notes.txt
    equal "$(cat notes.txt config.toml | xargs)" 'Ship on Monday port = 9090 workers = 4 debug = true'
    nexus-fuse undo --run 1
    equal "$(xargs <config.toml)" 'port = 9090 workers = 4'

    nexus-fuse run --preset shell --detach box
    for step in one two three; do
        nexus-fuse checkpoint box --label $step
        nexus-fuse exec box -- mkdir $step
    done
    nexus-fuse stop box
    nexus-fuse timeline | tee ../steps
    nexus-fuse undo --step "$(awk '/"two"/ { print $1 }' ../steps)"
    equal "$(echo *)" 'config.toml notes.txt one three'
}

agent() { as_user run_and_undo; }

# What depends on the size of a page, or on flags that have other values than on x86.
pages() {
    local file
    nexus-fuse mount /mnt/first --data /srv/kernel
    nexus-fuse mount /mnt/second --data /srv/kernel
    python3 /opt/kernel.py /mnt/first /mnt/second
    for file in /srv/expected /mnt/first/file; do
        dd if=/opt/tarball.tar of=$file bs=1M count=3 oflag=direct,nofollow status=none
        dd if=/bin/sh of=$file bs=4097 seek=3 count=9 conv=notrunc status=none
        fallocate --punch-hole --offset 20K --length 4K $file
        truncate --size 3000001 $file
        python3 -c 'import mmap, os, sys
with mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0) as pages: pages[16380:16388] = b"straddle"; pages.flush()' $file
        echo appended >>$file
    done
    nexus-fuse umount /mnt/second
    nexus-fuse umount /mnt/first
    nexus-fuse mount /mnt/first --data /srv/kernel
    cmp /srv/expected /mnt/first/file
    nexus-fuse umount /mnt/first
}

volumes() {
    local release fixture
    for release in /opt/compat/*/local.manifest; do
        for fixture in local killed store zone; do
            /opt/compat/isolated bash /opt/fixture.sh "${release%/*}" $fixture
            echo "opened: ${release%/*}/$fixture"
        done
    done
}

records() {
    local fixture
    for fixture in /opt/compat/*/{services,eventual}.tar.xz; do
        /opt/compat/use-service-fixtures /usr/local/bin/nexus-fuse "$fixture"
        echo "opened: $fixture"
    done
}

runs() {
    local fixture
    for fixture in /opt/compat/*/private.tar.xz; do
        /opt/compat/tracked use /usr/local/bin/nexus-fuse "${fixture%/*}"
    done
}

uname -r
equal "$(uname -m) $(($(getconf PAGESIZE) / 1024))k $(ls /sys/class/net)" "aarch64 $1 lo"
for check in "${@:2}"; do
    "$check"
    echo "passed: $check ($SECONDS s)"
done
