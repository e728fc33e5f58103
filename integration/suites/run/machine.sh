#!/usr/bin/env bash
# Prepares a private mount namespace, and runs the case $2 in it as the user $1. Everything that the case reads or tries
# to change is in /mnt, which is the scratch directory:
#   /mnt/home    the home directory       /mnt/nexus   the volume, which the case mounts
#   /mnt/host    the user's other files   /mnt/host/state/data   the volume's data directory
#   /mnt/alias   a bind mount of /mnt/host
set -euo pipefail
uid=$1 case=$2

# The case's volume must be the only one. This detaches only this namespace's copies of the others.
awk '$3 ~ /^fuse\.nexus/ { print $2 }' /proc/self/mounts | tac | while read -r point; do
    umount --lazy --no-canonicalize --internal-only "$(printf %b "${point//\\/\\0}")" || true
done

chmod 755 .
mkdir -p bin dev home host/state nexus alias second
chown -R "$uid:$uid" home host nexus second
touch bin/nexus-fuse
mount --bind "$PROGRAM" bin/nexus-fuse
if [[ $case == *pjdfstest* ]]; then cp "$TOOLS/pjdfstest" "$TOOLS/fsx" bin; fi
if [[ $case == *rust_program ]]; then
    touch bin/undo_on_failure
    mount --bind "${PROGRAM%/*}/examples/undo_on_failure" bin/undo_on_failure
fi
if [[ $case =~ secrets_work_in.*_(python313|gh|maven)$ ]]; then
    tool=${BASH_REMATCH[1]}
    mkdir "$tool"
    mount --bind -o ro "${TOOLS%/*}/$tool" "$tool"
fi
mount --rbind . /mnt
cd /mnt
mount --bind host alias

# /dev/fuse may be restricted to root.
mount -t tmpfs none dev
mknod -m 666 dev/fuse c 10 229
mount --bind dev/fuse /dev/fuse
mount -t tmpfs -o mode=1777 none /tmp
mount -t tmpfs -o mode=1777 none /run

if [ "$case" = name_resolution_survives_a_private_run_directory ]; then
    mkdir -p /run/resolve /run/etc/upper /run/etc/work
    echo 'nameserver 127.0.0.53' >/run/resolve/stub.conf
    touch /run/resolve/other
    ln -s ../run/resolve/stub.conf /run/etc/upper/resolv.conf
    mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work none /etc
fi
if [[ $case == *second_paths ]]; then
    mkdir home/mounted
    mount --bind second home/mounted
fi
if [[ $case == *full_disk ]]; then
    mkdir small
    mount -t tmpfs -o "size=400M,uid=$uid" none small
fi
if [[ $case == *cargo_works* ]]; then
    export CARGO_HOME=${CARGO_HOME:-$HOME/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
else
    unset CARGO_HOME RUSTUP_HOME PYENV_ROOT NVM_DIR
    PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin
fi

if [[ $case == *_with_a_reftable ]]; then
    case=${case%_with_a_reftable}
    export GIT_DEFAULT_REF_FORMAT=reftable
fi

unset NEXUS_DATA XDG_CONFIG_HOME XDG_STATE_HOME XDG_CACHE_HOME
export HOME=/mnt/home PATH=/mnt/bin:$PATH NEXUS_PRIVATE_IDLE=20
cd home
exec setpriv --reuid "$uid" --regid "$uid" --clear-groups bash -c "$CASES" bash "$case"
