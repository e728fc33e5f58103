#!/usr/bin/env bash
# The cases of first_command.rs. Overlays keep the machine as it is. sudo is real, and cargo is a stand-in that delivers PROGRAM.
# usage: first_command.sh CHECKOUT PROGRAM CASE     as root, in new namespaces and an empty directory
set -euxo pipefail
# shellcheck source=integration/polling/polling.sh
. "$1/integration/polling/polling.sh"
box=$PWD home=$PWD/home checkout=$PWD/home/nexus
chmod 755 .
mkdir -p layers "$checkout" "$home/.cargo/bin"
mount -t tmpfs none layers
for dir in /etc /usr /sbin /var/cache /var/lib /var/log; do
    [ ! -L $dir ] || continue
    mkdir -p "layers$dir"/{upper,work}
    mount -t overlay none -o "lowerdir=$dir,upperdir=layers$dir/upper,workdir=layers$dir/work" $dir
done
mount -t tmpfs none /run
mknod -m 666 layers/fuse c 10 229
mount --bind layers/fuse /dev/fuse
rm -rf /etc/apparmor.d /etc/nexus /usr/sbin/policy-rc.d

echo "newcomer:x:61234:61234::$home:/bin/bash" >>/etc/passwd
echo 'newcomer:*:20000::::::' >>/etc/shadow
echo 'newcomer:x:61234:' >>/etc/group
system_path=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
printf '%s\n' "Defaults env_reset, secure_path=$system_path" 'newcomer ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers

stand_in() { printf '#!/bin/sh\n%s\n' "$2" >"$1"; chmod 755 "$1"; }
as_newcomer() {
    setpriv --reuid newcomer --regid newcomer --clear-groups env -i -C "$checkout" HOME="$home" PATH="$home/.cargo/bin:$system_path" "$@"
}

cp -r "$1"/{scripts,Cargo.toml} "$checkout"
install --strip "$2" program
echo cargo 1.999.0 >version
stand_in "$home/.cargo/bin/cargo" "
    [ \$1 != --version ] || exec cat $box/version
    id -un >>~/builders; mkdir -p target/release; ln -sf $box/program target/release/nexus-fuse"
chown -R newcomer: "$home"

builds_and_mounts() {
    as_newcomer NEXUS_DATA="$box/first data" scripts/mount "$box/first"
    [ -e 'first data/FORMAT' ]
    as_newcomer sudo scripts/mount "$box/second" --data "$box/second.data"
    as_newcomer scripts/mount "$home/own"
    [ -e "$home/.local/state/nexus/default/FORMAT" ]
    for point in first second home/own; do
        as_newcomer cp -a scripts/lib "$box/$point/"
        as_newcomer diff -r scripts/lib "$box/$point/lib"
    done
    as_newcomer nexus-fuse umount "$home/own"
    [[ $(as_newcomer scripts/mount "$box/first" 2>&1) == *'is mounted already'* ]]
    as_newcomer sudo scripts/mount "$home/by/root" --data "$box/third.data"
    umount home/by/root

    # A volume that exists keeps its owner.
    chown root: second
    umount second
    as_newcomer scripts/mount "$box/second" --data "$box/second.data"
    [ "$(stat -c %U second)" = root ]
    umount first second
    [ "$(sort -u "$home/builders")" = newcomer ]
    [ -z "$(find "$home" ! -user newcomer)" ]
}

# Checks that a script fails without building, and says each of the texts.
refused() {
    local said text
    if said=$(as_newcomer sh -c "$1" 2>&1); then return 1; fi
    for text in "${@:2}"; do [[ $said == *"$text"* ]]; done
    [ ! -e "$home/builders" ]
}

names_what_is_missing() {
    rm -f {/usr/local,/usr,}/bin/{apt-get,cc,fusermount3,cargo}
    # Where a build exists, the free space does not matter.
    as_newcomer mkdir -p target/{debug,release}
    for script in "scripts/mount $box/m" "NEXUS_TEST_DIR=$box scripts/test"; do
        echo cargo 1.999.0 >version
        refused "$script" 'your package manager' "cc (Debian's package is gcc)" fusermount3
        echo cargo 1.63.0 >version
        refused "$script" 'newcomer has 1.63.0'
    done
    [ -z "$(find "$home" ! -user newcomer)" ]
    rm "$home/.cargo/bin/cargo"
    refused "scripts/mount $box/m" 'cargo is not in the path of newcomer'
    refused 'scripts/mount Cargo.toml' 'not a directory'
    mount --bind /etc/passwd /dev/fuse
    refused "scripts/mount $box/m" 'cannot open /dev/fuse'
}

loads_the_profile() {
    local profile=/etc/apparmor.d/nexus-fuse-local
    install -D /dev/null /etc/apparmor.d/abi/4.0
    stand_in /usr/local/bin/aa-enabled true
    stand_in /usr/local/bin/apparmor_parser "echo \"\$*\" >>$box/parser"
    as_newcomer scripts/install
    grep -F 'profile nexus-fuse-local /usr/local/bin/nexus-fuse ' $profile
    as_newcomer scripts/install --remove
    [ ! -e $profile ]
    [ "$(xargs <parser)" = "--replace $profile --remove $profile" ]
}

starts_no_service() {
    local wants=/etc/systemd/system/multi-user.target.wants
    mkdir -p $wants /etc/rc2.d
    ln -s /dev/null $wants/earlier.service
    stand_in /usr/local/bin/apt-get "
        [ \$1 = install ] || exit 0
        /usr/sbin/policy-rc.d; echo \$? >$box/policy
        ln -s /dev/null $wants/later.service; ln -s /dev/null /etc/rc2.d/S01later"
    PATH=$system_path env -C "$checkout" bash -c '. scripts/lib/common.sh; need later-server:later'
    [ "$(<policy)" = 101 ]
    [[ -L $wants/earlier.service && ! -L $wants/later.service && ! -L /etc/rc2.d/S01later && ! -e /usr/sbin/policy-rc.d ]]
}

# Holds one of apt's locks until the process is killed.
hold() {
    python3 -c 'import fcntl, signal, sys
lock = open(sys.argv[1], "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
open(sys.argv[2], "w")
signal.pause()' "$1" "${1##*/}.held" &
    wait_until test -e "${1##*/}.held"
}

has_waited() { [ "$(grep -c '^waiting for another apt' said)" = "$1" ]; }

# apt is real. Its only source has one package, which is not in its lists yet.
waits_for_another_apt() {
    local wants=/etc/systemd/system/multi-user.target.wants installer updater script
    command -v apt-get || { echo "skipped: this needs apt"; return; }
    mkdir -p package/{DEBIAN,usr/bin} source $wants
    printf '%s\n' 'Package: later' 'Version: 1' 'Architecture: all' 'Maintainer: nobody' 'Description: none' >package/DEBIAN/control
    stand_in package/usr/bin/later-program true
    chmod -R u=rwX,go=rX,g-s package
    dpkg-deb --build package source/later.deb
    printf '%s\n' "$(<package/DEBIAN/control)" 'Filename: ./later.deb' "Size: $(stat -c %s source/later.deb)" \
        "SHA256: $(sha256sum <source/later.deb | cut -d ' ' -f 1)" >source/Packages
    rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/*
    echo "deb [trusted=yes] file:$box/source ./" >/etc/apt/sources.list

    hold /var/lib/dpkg/lock-frontend
    installer=$!
    hold /var/lib/apt/lists/lock
    updater=$!
    PATH=$system_path env -C "$checkout" bash -c '. scripts/lib/common.sh; need later-program:later' >said &
    script=$!
    wait_until has_waited 1
    # The other apt starts and enables its services as usual.
    [ ! -e /usr/sbin/policy-rc.d ]
    ln -s /dev/null $wants/other.service
    kill $installer
    wait_until has_waited 2
    kill $updater
    wait $script
    [[ -x /usr/bin/later-program && -L $wants/other.service ]]
}

"$3"
