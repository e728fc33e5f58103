#!/usr/bin/env bash
# Runs the `sh` blocks of the text in $GUIDE, and checks what clients see through the gateways. It needs network, mount and
# PID namespaces of its own, and an empty current directory. $PROGRAM is nexus-fuse, and $GATEWAY is rclone.
set -Eeuo pipefail
trap '[ "$BASH_SUBSHELL" != 0 ] || { tail -n 12 ./*.log; echo "line $LINENO failed: $BASH_COMMAND"; } >&2' ERR

has() { [[ $2 == *"$1"* ]] || { echo "expected '$1' in: $2" >&2; return 1; }; }
lacks() { [[ $2 != *"$1"* ]] || { echo "unexpected '$1' in: $2" >&2; return 1; }; }
fails() {
    local text
    if text=$("${@:2}" 2>&1); then echo "succeeded: ${*:2}: $text" >&2; return 1; fi
    has "$1" "$text"
}
eval "$POLLING"

# Runs the guide's block number $1.
follow_guide() {
    local block
    block=$(awk -v wanted="$1" '/^```/ { inside = $0 == "```sh" && ++count == wanted; next } inside' <<<"$GUIDE")
    [ -n "$block" ]
    eval "$block"
}

is_listening() { [ -n "$(ss -Hltn "sport = $1")" ]; }
holds() { [ "$(cat "$1")" = "$2" ]; }
is_logged() { nexus-fuse log --path "/mnt/nexus/site/$2" | grep -E "agent:gateway +$1 "; }

# For each protocol: PROTOCOL_get PATH, and PROTOCOL_list DIRECTORY.
s3_get() {
    curl -fsS -u "gateway:$SECRET" --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        "http://127.0.0.1:9000/$1"
}
s3_list() {
    rclone lsf --s3-provider Rclone --s3-endpoint http://127.0.0.1:9000 --s3-access-key-id gateway \
        --s3-secret-access-key "$SECRET" ":s3:$1"
}
webdav_get() { curl -fsS -u "gateway:$SECRET" "http://127.0.0.1:8080/$1"; }
webdav_list() { curl -fsS -u "gateway:$SECRET" -X PROPFIND -H 'Depth: 1' "http://127.0.0.1:8080/$1"; }
nfs_get() { nfs-cat "nfs://127.0.0.1/$1?nfsport=2049&mountport=2049&auto-traverse-mounts=0"; }
nfs_list() { nfs-ls "nfs://127.0.0.1/$1?nfsport=2049&mountport=2049&auto-traverse-mounts=0"; }
lists() { has "$3" "$("$1_list" "$2")"; }

ip link set lo up
mkdir bin home
ln -s "$PROGRAM" bin/nexus-fuse
ln -s "$GATEWAY" bin/rclone
for name in $(compgen -e | grep -iE '_proxy$|^(NEXUS|RCLONE|AWS|XDG)_'); do unset "$name"; done
export PATH=$PWD/bin:$PATH HOME=$PWD/home NEXUS_DATA=$PWD/data AWS_EC2_METADATA_DISABLED=true
SECRET=only-for-this-test
mount -t tmpfs none /mnt
mount -t tmpfs none /srv

nexus-fuse mount /mnt/nexus
mkdir /mnt/nexus/{site,private}
echo welcome >/mnt/nexus/site/index.html
echo secret | tee /mnt/nexus/site/.env >/mnt/nexus/private/plan

follow_guide 1
follow_guide 2 2>rclone.log
for port in 9000 8080 2049; do wait_until is_listening $port; done
follow_guide 3

echo later >/mnt/nexus/site/later.html
for protocol in s3 webdav nfs; do
    wait_until holds /mnt/nexus/site/$protocol.html hello
    wait_until is_logged create $protocol.html
    [ "$(${protocol}_get site/index.html)" = welcome ]
    wait_until lists $protocol site later.html

    listing=$(${protocol}_list site; ${protocol}_list '')
    has index.html "$listing"
    lacks .env "$listing"
    lacks private "$listing"
    missing=404
    [ $protocol != nfs ] || missing=NOENT
    fails $missing ${protocol}_get site/.env
done
fails 404 s3_get private/plan
fails 404 webdav_get private/plan

fails 'returned error' curl -fsS -T page.html -u "gateway:$SECRET" http://127.0.0.1:8080/site/.env
holds /mnt/nexus/site/.env secret
SECRET=wrong fails 403 s3_get site/index.html
SECRET=wrong fails 401 webdav_get site/index.html

for server in $(jobs -p); do
    kill "$server"
    wait "$server" || [ $? = 143 ]
done
nexus-fuse umount /srv/gateway
nexus-fuse umount /mnt/nexus
