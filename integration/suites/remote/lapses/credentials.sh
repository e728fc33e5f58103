#!/usr/bin/env bash
# Tokens and certificates that end or are replaced. It follows rules.sh.

id_of() { cut -d_ -f2 "$1"; }

test_derived_tokens() {
    user temp editor app
    hub token create temp >second
    with temp agent add editor --write /app
    with temp token create agent:editor --ttl 3650d >editor
    with second token create agent:editor >other
    with editor agent add sub --read /app
    with editor token create agent:sub >sub
    says "$(hub token revoke "$(id_of temp)" 2>&1)" "token $(id_of editor) of agent:editor has ended" \
        "token $(id_of sub) of agent:sub has ended"
    refused revoked with editor whoami
    refused revoked with sub whoami
    with other whoami

    hub token limit 1h
    prints "limited the tokens of agents to 1 h" with second token create agent:editor
    lacks limited hub token create agent:editor
    refused "level admin" with second token limit 0
    hub agent suspend editor
    prints "token $(id_of other) is refused: agent:editor is suspended" hub token ls
}

# renew PRINCIPAL FILE FLAG...
renew() {
    hub token create "$1" "${@:3}" >new
    mv new "$2"
}

test_token_renewal() {
    hub user add workers --level admin
    hub agent add editor --write "$HUB/app"
    hub job config --slots 0
    renew workers worker
    renew agent:editor editor
    local old_worker old_editor
    old_worker=$(id_of worker) old_editor=$(id_of editor)
    nexus-fuse worker --server "$SERVER" --token-file worker --slots 1 &>worker.out &
    mkfifo requests
    NEXUS_TOKEN_FILE=editor nexus-fuse mcp --server "$SERVER" <requests >replies 2>mcp.out &
    exec 3>requests
    echo '{"jsonrpc":"2.0","id":1,"method":"initialize","params":{"protocolVersion":"2025-06-18","capabilities":{},'\
'"clientInfo":{"name":"test","version":"1"}}}
{"jsonrpc":"2.0","method":"notifications/initialized"}' >&3
    local number=1
    reads_file() {
        number=$((number + 1))
        echo '{"jsonrpc":"2.0","id":'$number',"method":"tools/call","params":{"name":"read_text_file",'\
'"arguments":{"path":"/app/docs/manual"}}}' >&3
        wait_until grep -q "\"id\":$number," replies
        grep "\"id\":$number," replies | grep -q '"text":"manual'
    }
    reads_file

    renew workers worker
    renew agent:editor editor
    hub token revoke "$old_worker"
    hub token revoke "$old_editor"
    wait_until reads_file
    hub job submit --write "$HUB/app" -- true
    hub job wait 1

    # A mistake in the file does not end a worker whose token still works.
    echo nxs_0123_4567 >worker
    wait_until grep -q "cannot use the new token" worker.out
    hub job submit --write "$HUB/app" -- true
    hub job wait 2

    # The clock of a running server cannot be set, so this token is made older. Its last tenth then lasts until it expires.
    renew agent:editor brief --ttl 20s
    python3 - "$DATA/services/records.db" "$(id_of brief)" <<'END'
import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as db:
    assert db.execute("UPDATE tokens SET created = created - 3600 WHERE id = ?", sys.argv[2:]).rowcount == 1
END
    old_editor=$(id_of editor)
    cp brief new
    mv new editor
    hub token revoke "$old_editor"
    mkdir mnt
    prints "token $(id_of brief) of agent:editor expires at" with brief mount mnt
    prints "and is in use: replace it" hub status "$HUB"
    prints "token $(id_of brief) of agent:editor expire" hub status "$HUB"
    is "$(metric nexus_tokens_expiring hub)" 1
    prints "token $(id_of brief) of agent:editor expires at" nexus-fuse status mnt
    # shellcheck disable=SC2317 # wait_until calls it.
    is_mcp_told() {
        reads_file || true
        grep -q "token $(id_of brief) $1" "$2"
    }
    wait_until is_mcp_told "of agent:editor expires at" mcp.out
    wait_until is_mcp_told expired replies
    prints "token $(id_of brief) of agent:editor expired at" hub status "$HUB"
}

# certify SECONDS_AGO SECONDS_LEFT: writes the server's key and certificate.
certify() {
    local key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
    if [ ! -e ca.pem ]; then
        openssl req -x509 "${key[@]}" -keyout ca.key -out ca.pem -subj /CN=ca -days 2
        printf '%s\n' '[ca]' default_ca=own '[own]' database=index new_certs_dir=. rand_serial=yes unique_subject=no \
            default_md=sha256 policy=any copy_extensions=copy '[any]' commonName=supplied >ca.conf
        touch index
    fi
    openssl req -new "${key[@]}" -keyout new.key -out request -subj /CN=hub -addext subjectAltName=IP:127.0.0.1
    openssl ca -batch -notext -config ca.conf -cert ca.pem -keyfile ca.key -in request -out new.pem \
        -startdate "$(date -u -d "$1 seconds ago" +%Y%m%d%H%M%SZ)" -enddate "$(date -u -d "$2 seconds" +%Y%m%d%H%M%SZ)"
    mv new.key tls.key
    mv new.pem tls.pem
} 2>/dev/null

test_certificate() {
    certify 100000 3600
    start_spare --tls-cert tls.pem --tls-key tls.key --http "$HTTP_ADDRESS"
    spare token create user:bob >bob
    connects() { with_spare bob --tls-ca ca.pem whoami; }
    readiness() { curl --silent --noproxy '*' "http://$HTTP_ADDRESS/readyz"; }
    connects
    prints "the server's certificate expires at" spare status
    prints nexus_certificate_expiry_timestamp_seconds spare metrics
    is "$(readiness)" ready

    certify 100000 -60
    refused "certificate expired at" spare status
    refused "certificate expired at" spare doctor
    prints certificate_invalid readiness
    refused "it has expired" connects

    # No command reads the files here before the handshake does.
    certify 60 100000
    wait_until connects
    lacks certificate spare status
    echo broken >tls.key
    prints "still presents its earlier certificate" spare status
    connects
    nexus-fuse umount mnt-spare
}

test_readmitted() {
    start_spare --store "file://$WORK/store"
    spare token create user:leaver >leaver
    spare token create user:stayer >stayer
    spare grant leaver editor "$WORK/mnt-spare"
    spare flush
    local number
    number=$(nexus-fuse restore "file://$WORK/store" --list | awk 'END { print $2 }')
    spare user rm leaver
    spare flush
    nexus-fuse umount mnt-spare
    local output
    output=$(nexus-fuse restore "file://$WORK/store" --at "$number" --data earlier)
    says "$output" "can log in again: leaver." "$(id_of leaver) of user:leaver" "taken away since: user:leaver."
    [[ $output != *stayer* && ! -e earlier/newest ]]
}
