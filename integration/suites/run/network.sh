#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases about network rules. They run under internet.sh, are put in front of cases.sh, and use its functions.

# Ends the case unless internet.sh has made this network, in which every address is the test's own.
require_own_network() {
    [ "$(readlink /proc/self/ns/net)" = "${NETWORK_NAMESPACE-}" ] || { echo 'this case needs internet.sh' >&2; exit 1; }
}

# A refusal must come at once, so none of the expected messages is that of a timeout.
get() { curl --silent --show-error --max-time 10 "$@"; }
reaches() { has "(reached $1)" "($(get "${@:2}" 2>&1))"; }
is_unknown() { fails 'Could not resolve host' get "$1"; }
is_refused() {
    fails 'Connection refused' timeout 10 bash -c 'exec 3<>"/dev/$0/$1/$2" && echo >&3 && head -c 1 <&3' "$@"
}
is_cut() { fails 'reset by peer' get --verbose "$@"; }

# These are `script` and `inside` with the functions above.
online_script() { script < <(declare -f get reaches is_unknown is_refused is_cut && cat); }
online() { nexus-fuse run "$@" -- bash -c "$(online_script)"; }

# Like `online`, and sets $said to what it has printed.
online_saying() { said=$(online "$@" 2>&1) || { echo "$said" >&2; return 1; }; }

# Serves HTTP on these ports and Unix sockets of the machine, and sets $services.
start_services() {
    exec {output}< <(exec python3 /mnt/peers/peers.py machine "$@")
    services=$!
    read -r -u "$output"
}

# Prints the kinds of packets that have left the machine since the last call. A datagram to the discard port marks
# the end, so that none is still on its way.
new_packets() {
    local mark='udp 203.0.113.1 9' capture=/mnt/peers/packets count
    count=$(grep -scx "$mark" $capture || true)
    echo >/dev/udp/203.0.113.1/9
    wait_until awk -v mark="$mark" -v count="${count:-0}" '$0 == mark { seen++ } END { exit seen <= count }' $capture
    awk -v mark="$mark" -v count="${count:-0}" '$0 == mark { seen++; next } seen == count' $capture | sort -u
}

# Checks that the principal $1 has a connection event whose detail starts with $2.
has_connection() { has "$1  connect  ($2" "$(nexus-fuse log --op connect)"; }

use_host_project() {
    export NEXUS_PRIVATE_IDLE=1
    project=/mnt/host/project
    mkdir $project
}
has_no_private_daemon() { ! grep -qsz '^nexus-private' /proc/[0-9]*/cmdline; }

# Replaces the daemon with one that leaves its jobs to a worker, and sets $worker.
start_worker() {
    nexus-fuse user add operator --level admin
    nexus-fuse umount /mnt/nexus
    wait "$daemon"
    nexus-fuse mount --foreground --serve 127.0.0.1:7421 --data "$data" /mnt/nexus >>/tmp/nexus.log 2>&1 &
    daemon=$!
    wait_until nexus-fuse branch ls --mount /mnt/nexus
    nexus-fuse job config --slots 0
    (umask 077 && nexus-fuse token create user:operator >~/worker.token)
    nexus-fuse worker --server 127.0.0.1:7421 --token-file ~/worker.token --name helper >/tmp/worker.log 2>&1 &
    worker=$!
}
stop_worker() { kill "$worker" && wait "$worker"; }

# Runs the script on standard input as a job with these flags.
online_job() {
    local record
    record=$(nexus-fuse job submit --wait "$@" -- bash -c "$(online_script)" 2>&1) && return
    echo "$record" >&2
    nexus-fuse job logs "$(awk '$1 == "job:" { print $2 }' <<<"$record")" >&2
    return 1
}

everyday_tools_reach_allowed_hosts_without_proxy_variables() {
    require_own_network
    use_host_project
    online --project $project --allow-host '*.example.test' --allow-host git.example.test:22 <<'END'
lacks _proxy "$(env | tr '[:upper:]' '[:lower:]')"
for family in -4 -6; do
    reaches 203.0.113.1 $family https://v4.example.test
    reaches 2001:db8::1 $family https://v6.example.test
done
reaches 203.0.113.1 http://v4.example.test

git clone -q https://git.example.test/tiny.git over-https
install -m 600 /mnt/peers/user.key /tmp/key
export GIT_SSH_COMMAND='ssh -F none -i /tmp/key -o BatchMode=yes -o UserKnownHostsFile=/mnt/peers/known_hosts'
git clone -q git@git.example.test:tiny.git over-ssh
git -C over-ssh push -q origin main:pushed

registry=https://registry.example.test
python3 -m pip install -q --disable-pip-version-check --no-compile \
    --cert /mnt/peers/tls.pem --index-url $registry/simple --target python tiny

echo '{}' >package.json
npm install --silent --no-audit --no-update-notifier --cafile /mnt/peers/tls.pem --registry $registry/npm tiny
fetch='fetch("https://v6.example.test").then(reply => reply.text()).then(console.log)'
has 'reached 2001:db8::1' "$(NODE_EXTRA_CA_CERTS=/mnt/peers/tls.pem node -e "$fetch")"

export PATH=/mnt/peers/rust/bin:$PATH CARGO_HOME=/tmp/cargo CARGO_HTTP_CAINFO=/mnt/peers/tls.pem
cargo new -q --vcs none rust
cd rust
echo 'tiny = { version = "1", registry = "own" }' >>Cargo.toml
CARGO_REGISTRIES_OWN_INDEX=sparse+$registry/index/ cargo vendor -q
END
    holds $project/over-https/README 'from git'
    holds $project/over-ssh/README 'from git'
    [ -s /mnt/peers/www/tiny.git/refs/heads/pushed ]
    holds $project/python/tiny.py "print('from pip')"
    holds $project/node_modules/tiny/index.js "console.log('from npm')"
    holds $project/rust/vendor/tiny/src/lib.rs '// from cargo'
    has 'to git.example.test:22, ' "$(cd $project && nexus-fuse log --run 1 --op connect)"
    wait_until has_no_private_daemon
}

what_is_denied_fails_at_once_and_sends_no_packet() {
    require_own_network
    start_services 8000
    online_saying --write "$app" --allow-host v4.example.test <<'END'
is_unknown https://denied.example.test
is_unknown https://secret.v4.example.test
is_refused tcp v4.example.test 8080
is_refused tcp 203.0.113.1 443
is_refused tcp 2001:db8::1 443
is_refused tcp 169.254.9.1 80
is_refused udp v4.example.test 443
is_refused udp 203.0.113.1 53
is_refused udp 2001:db8::1 443
is_cut --connect-to ::v4.example.test: https://other.example.test
END
    has '()' "($(new_packets))"
    has 'denied denied.example.test: --allow-host denied.example.test would allow it' "$said"
    has '--allow-host v4.example.test:8080 would allow it' "$said"
    has '--allow-host 203.0.113.1:443 would allow it' "$said"
    has "--allow-host '[2001:db8::1]:443' would allow it" "$said"
    has 'denied 203.0.113.1:53: UDP is not relayed' "$said"
    has_connection agent:run 'denied v4.example.test:443, TLS asked for another name: other.example.test'

    online_saying --write "$app" --no-network <<'END'
is_unknown https://v4.example.test
is_refused tcp 203.0.113.1 80
is_refused tcp 203.0.113.2 8000
is_refused tcp 127.0.0.1 8000
END
    has '()' "($(new_packets))"

    # The relay looks up an allowed name, but does not follow it inwards.
    online_saying --write "$app" --allow-host '*.example.test' --allow-host '*.example.test:8000' <<'END'
for name in loopback loopback6 mapped machine; do is_cut http://$name.example.test:8000; done
for name in private private6 metadata; do is_cut http://$name.example.test; done
END
    has '(udp 203.0.113.1 53)' "($(new_packets))"
    has 'denied loopback.example.test:8000: resolves to 127.0.0.1, a loopback address' "$said"
    has 'denied machine.example.test:8000: resolves to 203.0.113.2, an address of this machine' "$said"
    has 'denied private6.example.test:80: resolves to fd00:9::1, a private address' "$said"
    has 'denied metadata.example.test:80: resolves to 169.254.9.1, a link-local address' "$said"

    # The same peers answer once a rule names them, and the capture shows that.
    online_saying --write "$app" --allow-host private.example.test --allow-host 10.9.0.0/16 \
        --allow-host '[2001:db8::1]:8080' --allow-host 198.51.100.1 <<'END'
reaches 10.9.0.1 https://private.example.test
reaches 10.9.0.1 http://10.9.0.1
reaches 198.51.100.1 http://198.51.100.1
reaches 2001:db8::1 'http://[2001:db8::1]:8080'
is_cut http://203.0.113.1
is_refused tcp 198.51.100.1 8080
END
    has '(tcp 10.9.0.1 443,tcp 10.9.0.1 80,tcp 198.51.100.1 80,tcp 2001:db8::1 8080,udp 203.0.113.1 53)' \
        "($(new_packets | LC_ALL=C sort | paste -sd ,))"
    kill "$services"
}

only_the_named_ports_and_sockets_of_the_machine_are_shared() {
    require_own_network
    mkdir /mnt/host/given
    start_services 8000 8001 /mnt/host/service.sock /mnt/host/given/service.sock /tmp/service.sock @service
    for socket in /mnt/host/service.sock /tmp/service.sock; do
        reaches 'a socket' --unix-socket $socket http://localhost
    done
    reaches 'a socket' --abstract-unix-socket service http://localhost

    online_saying --write "$app" --allow-local 8000 --write /mnt/host/given <<'END'
reaches 127.0.0.1 http://127.0.0.1:8000
reaches ::1 'http://[::1]:8000'
is_refused tcp 127.0.0.1 8001
is_refused tcp 203.0.113.2 8000
is_unknown http://v4.example.test
for socket in /mnt/host/service.sock /mnt/alias/service.sock /tmp/service.sock; do
    exits 7 get --unix-socket $socket http://localhost
done
exits 7 get --abstract-unix-socket service http://localhost
reaches 'a socket' --unix-socket /mnt/host/given/service.sock http://localhost
END
    has 'the network rules do not apply to the socket /mnt/host/given/service.sock' "$said"
    has 'to localhost:8000, ' "$(nexus-fuse log --run 1 --op connect)"

    # The command has a loopback of its own, even for a port that the machine uses.
    start_inside --write "$app" --publish 3000 --allow-host v4.example.test < <(declare -f get reaches && cat <<'END'
read -r < <(exec python3 /mnt/peers/peers.py machine 3000 3001 8001)
reaches 127.0.0.1 http://127.0.0.1:3001
reaches ::1 'http://[::1]:8001'
reaches 203.0.113.1 https://v4.example.test
echo started
wait_until test -e finished
END
    )
    reaches 127.0.0.1 http://127.0.0.1:3000
    reaches ::1 'http://[::1]:3000'
    is_refused tcp 203.0.113.2 3000
    is_refused tcp 127.0.0.1 3001
    touch "$app/finished"
    wait "$running"
    is_refused tcp 127.0.0.1 3000
    fails 'cannot publish port 8000: it is already in use' nexus-fuse run --write "$app" --publish 8000 -- touch ran
    [ ! -e "$app/ran" ]
    kill "$services"
}

presets_profiles_and_proxies_decide_how_the_network_is_reached() {
    require_own_network
    online --write "$app" <<<'reaches 203.0.113.1 https://v4.example.test; reaches 10.9.0.1 http://10.9.0.1'
    # The relay answers these lookups itself.
    online_saying --write "$app" --preset shell <<'END'
for name in index.crates.io registry.npmjs.org pypi.org github.com; do has 28.78. "$(getent ahostsv4 $name)"; done
is_unknown https://v4.example.test
END
    online_saying --write "$app" --preset shell --open-network <<<'reaches 203.0.113.1 https://v4.example.test'
    echo 'allow_host = ["v4.example.test"]' >~/profile.toml
    online_saying --write "$app" --profile ~/profile.toml <<'END'
reaches 203.0.113.1 https://v4.example.test
is_unknown https://v6.example.test
END
    fails 'it is a URL' nexus-fuse run --write "$app" --allow-host https://v4.example.test -- true
    fails 'there is no host set' nexus-fuse run --write "$app" --allow-host @unknown -- true

    # Only the proxy knows proxied.example.test. Presets pass the variables on if the network is open.
    local proxy=http://me:secret@10.9.0.1:3128
    HTTPS_PROXY=$proxy http_proxy=$proxy NO_PROXY=v6.example.test \
        online_saying --write "$app" --preset shell --env HTTPS_PROXY --allow-host '*.example.test' <<'END'
lacks 10.9.0.1 "$(env)"
lacks _proxy "$(compgen -e | tr '[:upper:]' '[:lower:]')"
reaches 203.0.113.1 https://proxied.example.test
reaches 203.0.113.1 http://proxied.example.test
reaches 2001:db8::1 https://v6.example.test
is_unknown https://denied.test
is_cut https://metadata.example.test
fails 403 get --proxy 10.9.0.1:3128 https://denied.test
END
    has '(proxied.example.test:443 proxied.example.test:80)' "($(cut -d ' ' -f 2 /mnt/peers/tunnels | xargs))"
    has "Proxy-Authorization: Basic $(printf me:secret | base64)" "$(cat /mnt/peers/tunnels)"
}

connections_are_logged_and_a_running_sandbox_can_be_allowed_more() {
    require_own_network
    use_host_project
    cd $project || return
    in_box() { nexus-fuse exec box -- bash -c "$(online_script)"; }
    has 'sandbox box is run 1' "$(nexus-fuse run --project . --allow-host v4.example.test:7000 --detach box)"
    in_box <<'END'
exec 3<>/dev/tcp/v4.example.test/7000
echo 123456789 >&3
[ "$(wc -c <&3)" = 30 ]
is_unknown https://v6.example.test
is_refused tcp v4.example.test 443
END
    has 'run 1 may reach' "$(nexus-fuse allow box v6.example.test v4.example.test)"
    in_box <<'END'
reaches 2001:db8::1 https://v6.example.test
reaches 203.0.113.1 https://v4.example.test
is_unknown https://denied.example.test
END
    # Another run gains nothing from that, and has a log of its own.
    online_saying --project . --allow-host v4.example.test:8080 <<'END'
is_unknown https://v6.example.test
reaches 203.0.113.1 http://v4.example.test:8080
END
    has '--allow-host denied.example.test would allow it' "$(nexus-fuse stop box 2>&1)"
    fails 'ended' nexus-fuse allow box denied.example.test

    log=$(nexus-fuse log --run 1 --op connect)
    has 'to v4.example.test:7000, 10 bytes sent, 30 received' "$log"
    has 'denied v6.example.test, not allowed' "$log"
    has 'denied v4.example.test:443, not allowed' "$log"
    has 'to v6.example.test:443, ' "$log"
    lacks :8080 "$log"
    has 'to v4.example.test:8080, ' "$(nexus-fuse log --run 2 --op connect)"
    nexus-fuse log --run box --op connect --json | python3 -c '
import json, sys
events = [json.loads(line)["data"] for line in sys.stdin]
found = [[event[key] for key in ("host", "port", "sent_bytes", "received_bytes", "denied")] for event in events]
assert ["v4.example.test", 7000, 10, 30, None] in found, found
assert ["denied.example.test", None, 0, 0, "not allowed"] in found, found'
    nexus-fuse log --verify
    wait_until has_no_private_daemon
}

a_flood_to_a_stalled_peer_leaves_another_run_alone() {
    require_own_network
    exec {output}< <(exec nexus-fuse run --agent flooder --write "$app" --allow-host v4.example.test:7001 \
        --allow-host '*.v4.example.test:7001' -- python3 /mnt/peers/peers.py flood v4.example.test 2>/tmp/flood.said)
    running=$!
    read -r -u "$output" result
    has '(1024 names, 1024 connections)' "($result)"
    online --agent other --write "$app" --allow-host v4.example.test <<'END'
reaches 203.0.113.1 https://v4.example.test
put file written
END
    holds "$app/file" written
    kill "$running"
    exits 143 wait "$running"
    log=$(nexus-fuse log --agent flooder --op connect)
    has 'denied v4.example.test:7001, too many connections' "$log"
    has 'denied n1099.v4.example.test, too many names' "$log"
    [ "$(grep -cE '(to|failed) v4.example.test:7001' <<<"$log")" = 1024 ]
}

the_rules_of_an_agent_bind_its_runs_jobs_hooks_and_workers() {
    require_own_network
    local wider=(--allow-host v4.example.test --allow-host more.example.test)
    nexus-fuse agent add parent --write "$app" --allow-host v4.example.test --allow-host v6.example.test
    nexus-fuse agent add child --for agent:parent --write "$app" "${wider[@]}"
    nexus-fuse agent add plain --for agent:parent --write "$app"
    has 'v4.example.test, v6.example.test' "$(nexus-fuse agent show parent)"
    local both='reaches 203.0.113.1 https://v4.example.test; reaches 2001:db8::1 https://v6.example.test
        is_unknown https://more.example.test'
    local narrowed='reaches 203.0.113.1 https://v4.example.test; is_unknown https://v6.example.test
        is_unknown https://more.example.test'
    online_saying --agent parent "${wider[@]}" <<<"$narrowed"
    # That flag would not help, because the agent's rules deny the host.
    lacks '--allow-host more.example.test would allow it' "$said"
    online_saying --agent parent <<<"$both"
    online_saying --agent parent --open-network <<<"$both"
    online_saying --agent child <<<"$narrowed"
    online_saying --agent plain <<<"$both"

    online_job --write "$app" --allow-host v4.example.test <<<"$narrowed"
    online_job --agent parent "${wider[@]}" <<<"$narrowed"

    nexus-fuse agent add guard --read "$app" --allow-host v4.example.test --allow-host v6.example.test
    nexus-fuse hook add check --on pre-create --path "$app/guarded" --agent guard "${wider[@]}" \
        -- bash -c "$(online_script <<<"$narrowed")"
    inside --write "$app" <<<'put guarded text'
    has_connection hook:check 'to v4.example.test:443, '
    has_connection hook:check 'denied v6.example.test, not allowed'

    nexus-fuse agent add remote --for agent:child --write "$app"
    start_worker
    online_job --agent remote <<<"$narrowed"
    has '"helper"' "$(nexus-fuse job show 3 --json)"
    has_connection agent:remote 'to v4.example.test:443, '
    has_connection agent:remote 'denied more.example.test, not allowed'
    stop_worker
}
