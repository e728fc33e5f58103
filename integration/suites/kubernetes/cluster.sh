#!/usr/bin/env bash
# Runs a script on a Kubernetes cluster of one node, whose files are in the current directory.
# The node has its own namespaces of every kind, no route out, unprivileged ids, and cgroups below this script's.
# usage: cluster.sh SCRIPT     as root
# env:   PROGRAM   the nexus-fuse for the image, with nexus-s3-server beside it
#        TOOLS     target/tools
set -euo pipefail
umask 022
here=$(realpath "$(dirname "$0")")
project=$here/../../..
FIRST_ID=300000
TIMEOUT_S=1500

make_files() {
    mkdir -p node/{proc,sys,run,tmp,root,old,var/log,dev/{pts,shm},etc/cni/net.d,test/{bin,busybox}}
    chmod 1777 node/tmp
    ln -s /run node/var/run
    ln -s /proc/self/fd node/dev/fd
    ln -s fd/0 node/dev/stdin
    cp -a /dev/{null,zero,full,random,urandom,tty,fuse} node/dev
    chmod 666 node/dev/fuse
    cp -R "$project/scripts/packaging/chart" "$project/docs/guide/kubernetes.md" "$here/node.sh" node/test
    cp "$project/integration/polling/polling.sh" node/test
    cp "$1" node/test/script.sh
    cp "$TOOLS/helm/bin/helm" "$TOOLS/bin/fsx" "${PROGRAM%/*}/nexus-s3-server" node/test/bin
    openssl ecparam -name prime256v1 -genkey -noout -out node/test/key
    openssl req -x509 -key node/test/key -subj /CN=node -addext subjectAltName=IP:127.0.0.1 -out node/test/cert
    mkdir -p prefix/{bin,share/doc/nexus-fuse}
    strip -o prefix/bin/nexus-fuse "$PROGRAM"
    SOURCE_DATE_EPOCH=0 TMPDIR=$PWD "$project/scripts/packaging/image" prefix node/test/nexus.tar
    chown -hR $FIRST_ID:$FIRST_ID node
}

# Adds a cgroup in each hierarchy to `cgroups`.
make_cgroups() {
    local controllers path parent
    while IFS=: read -r _ controllers path; do
        [ -n "$controllers" ] || continue
        parent=/sys/fs/cgroup/${controllers#name=}$path
        cgroups+=("$parent/nexus-test-node-$$")
        mkdir "${cgroups[-1]}"
        [ "$controllers" != cpuset ] || cp "$parent"/cpuset.{cpus,mems} "${cgroups[-1]}"
        chown -R $FIRST_ID:$FIRST_ID "${cgroups[-1]}"
    done </proc/self/cgroup
}

clean_up() {
    local cgroup
    for cgroup in "${cgroups[@]}"; do
        # The node's processes take a moment to die.
        for _ in {1..100}; do
            find "$cgroup" -depth -type d -delete 2>/dev/null && break
            sleep 0.1
        done
    done
}

# Becomes the node, in a mount namespace of its own. The arguments are its cgroups.
enter() {
    local dir
    for dir in "$@"; do echo $$ >"$dir/cgroup.procs"; done
    for dir in bin sbin lib lib64 usr; do
        mount --mkdir --bind -o ro "$TOOLS/kubernetes/root/$dir" "node/$dir"
    done
    mount --mkdir --bind -o ro "$TOOLS/kubernetes/bin" node/test/kubernetes
    # The node's ids may be unable to enter the parents of this directory.
    mount --rbind node /mnt
    # Only a process outside a user namespace can give it a range of ids.
    (
        while [ "$(readlink /proc/$$/ns/user)" = "$(readlink /proc/self/ns/user)" ]; do sleep 0.1; done
        echo "0 $FIRST_ID 65536" | tee /proc/$$/{gid,uid}_map >/dev/null
    ) &
    exec setpriv --reuid $FIRST_ID --regid $FIRST_ID --clear-groups env -i PATH=/usr/sbin:/usr/bin unshare --user sh -c '
        until grep -q . /proc/self/uid_map; do sleep 0.1; done
        exec unshare --mount --net --pid --ipc --uts --cgroup --kill-child bash /mnt/test/node.sh'
}

if [ "$1" = --enter ]; then enter "${@:2}"; fi
cgroups=()
trap clean_up EXIT
make_files "$1"
make_cgroups
timeout --foreground --signal KILL $TIMEOUT_S unshare --mount bash "$0" --enter "${cgroups[@]}"
