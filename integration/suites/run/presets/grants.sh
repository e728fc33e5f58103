#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases about proxies, advice and `allow`. They run under internet.sh, and use the functions of network.sh.

tracked_runs_work_behind_company_proxies() {
    require_own_network
    use_host_project
    local flags=(--project "$project" --allow-host '*.example.test' --allow-host v4.example.test:8443)
    local proxy=http://me:secret@private.example.test:3129
    start_services 2375 8000
    ALL_PROXY=$proxy online_saying "${flags[@]}" <<'END'
reaches 203.0.113.1 http://proxied.example.test
reaches 203.0.113.1 --max-time 4 https://silent.example.test
is_cut https://v4.example.test:8443
is_refused tcp 127.0.0.1 2375
is_refused tcp 203.0.113.1 53
is_refused tcp 203.0.113.1 3129
reaches 203.0.113.1 --proxy private.example.test:3129 http://v4.example.test
python3 -c '
import ipaddress, socket
assert all(ipaddress.ip_address(found[4][0]).is_global for found in socket.getaddrinfo("v4.example.test", 443))
assert socket.gethostbyname("shop.test") == "127.0.0.1"
assert open("/etc/hosts").read().count(".test") == 1
assert socket.gethostbyname("app.localhost") == "127.0.0.1"'
END
    has 'GET http://proxied.example.test/ Host: proxied.example.test Proxy-Auth' "$(cat /mnt/peers/tunnels)"
    has 'could not reach v4.example.test:8443: the proxy answered with status 403' "$said"
    has 'denied localhost:2375: it seems to be a container engine' "$said"
    lacks 'would allow' "$said"

    for proxy in socks5h://me:secret@10.9.0.1 socks4://10.9.0.1 socks4a://10.9.0.1; do
        ALL_PROXY=$proxy online "${flags[@]}" <<<'reaches 198.51.100.1 https://v4.example.test'
    done
    has 'SOCKS v4.example.test SOCKS 203.0.113.1 SOCKS v4.example.test' "$(grep ^SOCKS /mnt/peers/tunnels | xargs)"
    ALL_PROXY=socks5://me:wrong@10.9.0.1 online_saying "${flags[@]}" <<<'is_cut https://v4.example.test'
    has 'the proxy refused the user or password' "$said"

    # A tool that dials the user's proxy gets what the rules allow, and nothing else.
    new_packets >/dev/null
    ALL_PROXY=127.0.0.1:8899 NO_PROXY='*' online_saying "${flags[@]}" <<'END'
for proxy in http://localhost:8899 socks5h://127.0.0.1:8899; do
    for scheme in http https; do
        reaches 203.0.113.1 --proxy $proxy $scheme://v4.example.test
        for host in denied.test 198.51.100.1 v4.example.test:8080 private.example.test 127.0.0.1:8000; do
            fails curl: get --fail --proxy $proxy $scheme://$host
        done
    done
    is_cut --proxy $proxy --connect-to ::v4.example.test: https://other.example.test
done
END
    has '(tcp 203.0.113.1 443,tcp 203.0.113.1 80,udp 203.0.113.1 53)' "($(new_packets | LC_ALL=C sort | paste -sd ,))"
    has '--allow-host denied.test would allow it' "$said"
    kill "$services"
}

tracked_runs_learn_what_to_ask_for_and_are_granted_it() {
    require_own_network
    new_project
    start_services 8000
    start_inside --preset shell --env TOKEN=confidential 2>/tmp/said < <(declare -f get reaches && cat <<'END'
has '"@go"' "$(cat "$NEXUS_SANDBOX")"
fails 'Read-only' touch "$NEXUS_SANDBOX"
fails 'out of reach' nexus-fuse allow . --save denied.test
read -r < <(exec python3 /mnt/peers/peers.py machine 3000 0)
exits 1 cat .env
exits 6 get v4.example.test
exits 7 get localhost:8000
for grant in v4.example.test '--allow-local 8000' '--publish 3000'; do
    wait_until grep -F "\"nexus-fuse allow 1 $grant\"" "$NEXUS_SANDBOX"
done
wait_until grep -F -e "--read $PWD/.env" "$NEXUS_SANDBOX"
lacks confidential "$(cat "$NEXUS_SANDBOX")"
echo asked
wait_until test -e granted
reaches 127.0.0.1 127.0.0.1:8000
wait_until exits 1 grep -e --publish "$NEXUS_SANDBOX"
END
    )
    has '--publish 3000 would let you reach it, and `nexus-fuse allow 1 --publish 3000`' "$(cat /tmp/said)"
    fails 'already in use' nexus-fuse allow 1 --publish 8000
    nexus-fuse allow 1 --publish 3000 --allow-local 8000 --save
    reaches 127.0.0.1 127.0.0.1:3000
    has 'the saved port 3000 is not published' "$(nexus-fuse run --preset shell -- true 2>&1)"
    touch granted
    wait "$running"
    [ "$(grep -c 'a server listen' /tmp/said)" = 1 ]

    nexus-fuse allow 1 --save v4.example.test --lift '**/.env' --lift unknown
    online_saying --preset shell <<<'holds .env secret; reaches 203.0.113.1 v4.example.test; reaches 127.0.0.1 127.0.0.1:8000'
    has '--allow-local 8000' "$(nexus-fuse run --preset shell --explain)"
    lacks v4.example.test "$(nexus-fuse run --preset shell --project src --explain)"
    nexus-fuse allow . --forget --publish 3000
    fails 'is not saved' nexus-fuse allow . --forget --publish 3000
    has '--allow-host v4.example.test' "$(nexus-fuse allow . --list)"
    rm -r ~/.config/nexus
    inside --preset shell --write ~/.config <<<'fails Read-only put ~/.config/nexus/projects/any.toml text'

    # While a program has the screen, the server is not named.
    local full_screen='stty raw; python3 /mnt/peers/peers.py machine 3000 & wait_until grep -e --publish "$NEXUS_SANDBOX"'
    said=$(python3 -c 'import pty, sys; pty.spawn(sys.argv[1:])' \
        nexus-fuse run --preset shell -- bash -c "$(script <<<"$full_screen")")
    lacks 'a server listens' "$said"
    has 'a server listened on port 3000' "$said"
    kill "$services"
}
