#!/usr/bin/env bash
# Unpacks the container image with umoci, and runs a server and its clients from it with runc.
# usage: unshare --net --pid --fork --kill-child --mount-proc bash image.sh SCRIPTS
# The current directory has the image from scripts/package, and receives the containers.
set -Eeuo pipefail
trap '[ "$BASH_SUBSHELL" != 0 ] || { tail -n 6 ./*.log; echo "line $LINENO failed: $BASH_COMMAND"; } >&2' ERR
scripts=$1
PATH=$PATH:/usr/sbin
archive=$(echo "$PWD"/nexus-fuse-*.oci.tar)
# runc names cgroups after containers, and those are shared with the machine.
id=nexus-test-$RANDOM$RANDOM
# shellcheck source=integration/polling/polling.sh
. "$(dirname "$0")/../../polling/polling.sh"

has() { [[ $2 == *"$1"* ]] || { echo "expected '$1' in: $2" >&2; return 1; }; }
fails() {
    local text
    if text=$("${@:2}" 2>&1); then echo "succeeded: ${*:2}: $text" >&2; return 1; fi
    has "$1" "$text"
}
runtime() { runc --root "$PWD/runc" "$@"; }
inside() { runtime exec "$id-$1" "${@:2}"; }

remove_containers() {
    local container
    for container in $(runtime list --quiet); do runtime delete --force "$container"; done
}

# Prints a field of the image's configuration: a list with one item on each line, or a string.
configured() {
    python3 -c 'import functools, json, operator, sys
value = functools.reduce(operator.getitem, sys.argv[1:], json.load(open("image.json")))
print(*(value if isinstance(value, list) else [value]), sep="\n")' "$@"
}

# Starts the container $1, as an engine would, and sets $running. Further arguments are those of container.py.
start() {
    python3 "$(dirname "$0")/container.py" "$@" <"$1/unpacked.json" >"$1/config.json"
    runtime run --bundle "$1" "$id-$1" </dev/null >"$1.log" 2>&1 &
    running=$!
}

# Stops the container $1, whose runc is the process $2. It must exit with 0.
stop() {
    runtime kill "$id-$1" "$(configured config StopSignal)"
    wait "$2"
}

health() { inside "$1" "${health_check[@]:1}"; }

the_archive_is_valid_in_both_formats() {
    skopeo inspect --config --raw "oci-archive:$archive" >image.json
    skopeo inspect --config --raw "docker-archive:$archive" | cmp - image.json
    mkdir layout
    tar -xf "$archive" -C layout
    umoci unpack --image "layout:$(umoci list --layout layout)" server
    mv server/{config,unpacked}.json
    cp -a server client
    mapfile -t health_check < <(configured config Healthcheck Test)
    [ "${health_check[0]}" = CMD ]
}

# A small program stands in for nexus-fuse, which takes long to compress.
an_ordinary_user_builds_the_same_bytes() (
    mkdir -m 777 again
    cd again
    cp -R "$scripts/packaging" .
    install -D "$(command -v gzip)" prefix/bin/nexus-fuse
    install -D -m 644 packaging/copyright prefix/share/doc/nexus-fuse/copyright
    export SOURCE_DATE_EPOCH=1700000000
    bash packaging/image prefix of-root.tar
    umask 077
    HOME=/nonexistent TMPDIR=/tmp setpriv --reuid 65534 --regid 65534 --clear-groups bash packaging/image prefix of-user.tar
    cmp of-root.tar of-user.tar
)

it_has_notices_and_only_public_authorities() {
    local name
    for name in busybox ca-certificates fuse3 libc6 nexus-fuse; do [ -s "server/rootfs/usr/share/doc/$name/copyright" ]; done
    [ -s server/rootfs/usr/share/doc/nexus-fuse/third-party-notices.gz ]
    [ -s server/rootfs/usr/share/common-licenses/GPL-2 ]
    grep -q '^Source: glibc (' server/rootfs/var/lib/dpkg/status.d/libc6
    openssl storeutl -noout -certs server/rootfs/etc/ssl/certs/ca-certificates.crt >authorities
    grep -qx "Total found: $(find /usr/share/ca-certificates/mozilla -name '*.crt' | wc -l)" authorities
}

# Starts the image's default command on a read-only root and without capabilities.
start_server() {
    start server --read-only --volume "$PWD/volume:/var/lib/nexus"
    server=$running
    wait_until health server
}

it_serves_without_root() {
    cp -a server/rootfs/var/lib/nexus volume
    start_server
    has $'Uid:\t10001\t10001' "$(inside server cat /proc/1/status)"
    inside server nexus-fuse token create user:bob >bob.token
    inside server nexus-fuse grant bob editor /
}

# Starts a client's container, and waits for its mount. The arguments are those of container.py.
start_client() {
    start client --fuse --volume "$PWD/bob.token:/run/token" "$@" \
        -- mount /work --foreground --server hub --token-file /run/token
    client=$running
    wait_until health client
}

a_client_mounts_as_root() {
    start_client --root
    inside client sh -c 'echo kept >/work/file'
    has user:bob "$(inside server nexus-fuse log --path /file)"
}

health_follows_the_daemons_and_run_works() {
    stop server "$server"
    has 'the daemon is exiting' "$(cat server.log)"
    wait_until fails /work: health client
    start_server
    wait_until health client
    stop client "$client"

    # The check waits 10 seconds for a daemon that hangs, so the next step runs meanwhile.
    runtime kill "$id-server" STOP
    fails 'no reply' health server &
    local hanging=$!
    run_confines_a_command
    wait "$hanging"
    runtime kill "$id-server" CONT
    health server >/dev/null
    stop server "$server"

    start server --volume "$PWD/volume:/var/lib/nexus" --entrypoint -- sleep 600
    wait_until fails 'nothing is mounted' health server
    runtime kill "$id-server" KILL
    wait "$running" || [ $? = 137 ]
}

run_confines_a_command() {
    local flag
    for flag in --root --whole-proc; do
        # shellcheck disable=SC2016 # The container's shell expands it.
        start client --fuse $flag --entrypoint -- sh -euxc 'cd "$(mktemp -d ~/project.XXXXXX)"
            echo secret >.env
            nexus-fuse run --project . --hide .env -- sh -c "test ! -e .env && ! touch /etc/escaped && echo new >made"
            test "$(cat made)" = new
            nexus-fuse undo
            test ! -e made'
        wait "$running"
    done
}

data_survives_and_a_client_mounts_without_root() {
    start_server
    start_client
    [ "$(inside client cat /work/file)" = kept ]
    stop client "$client"
    stop server "$server"
}

mkdir containers
cd containers
trap remove_containers EXIT
ip link set lo up
echo '127.0.0.1 localhost hub' >hosts
for step in the_archive_is_valid_in_both_formats an_ordinary_user_builds_the_same_bytes \
    it_has_notices_and_only_public_authorities it_serves_without_root a_client_mounts_as_root \
    health_follows_the_daemons_and_run_works data_survives_and_a_client_mounts_without_root; do
    $step
    echo "ok: ${step//_/ } ($SECONDS s)"
done
