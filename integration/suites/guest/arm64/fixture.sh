#!/usr/bin/env bash
# Opens a data directory that a release wrote on x86-64, compares every byte and attribute, and changes it.
# usage: compat/isolated bash fixture.sh RELEASE_DIRECTORY local|killed|store|zone
# shellcheck source=integration/compat/services.sh
. /opt/compat/services.sh
CLIENT=/usr/local/bin/nexus-fuse DAEMON=/usr/local/bin/nexus-fuse
release=$1 fixture=$2

compare() { python3 /opt/compat/manifest.py "$1" | diff -u "$release/$fixture.manifest" -; }

close() {
    nexus umount "$1.mnt"
    nexus fsck --deep "./$1"
}

tar --extract --file "$release/$fixture.tar.xz"
if [ "$fixture" = zone ]; then
    mount_volume alice --listen 127.0.0.1:7420
    mount_volume bob --listen 127.0.0.1:7421
    for member in alice bob; do
        wait_until test -e $member.mnt/shared/noise
        compare $member.mnt/shared
    done
    echo new >alice.mnt/shared/new
    equal "$(cat bob.mnt/shared/new)" new
    close bob
    close alice
else
    mount_volume "$fixture"
    compare "$fixture.mnt"
    echo appended >>"$fixture.mnt/size-4096"
    close "$fixture"
fi
