#!/usr/bin/env bash
# Builds a small internet, and runs its arguments on a machine in it. It must start as root in the scratch directory, as
# the first process of new network, mount and PID namespaces. No interface leads out of them.
#
#   the machine, 203.0.113.2 and 2001:db8::2  <- veth ->  peers.py, which has every other address
#
# The peers' files are in ./peers, which machine.sh then shows as /mnt/peers. With $KEYED_PEERS, that script serves.
set -euo pipefail

if [ $$ != 1 ] || [ -n "$(ip -oneline link show up)" ]; then
    echo 'internet.sh needs new namespaces: unshare --net --pid --fork --kill-child --mount-proc' >&2
    exit 1
fi
for name in $(compgen -e); do
    case ${name^^} in *_PROXY | SSL_CERT_* | *_CA_BUNDLE | *_CAINFO | *_CA_CERTS | PIP_CERT) unset "$name" ;; esac
done

mount -t tmpfs none /run
ip netns add peers
ip link add name uplink type veth peer name downlink netns peers
ip -batch - <<'END'
link set lo up
link set uplink up
address add 203.0.113.2/24 dev uplink
address add 2001:db8::2/64 dev uplink nodad
route add default via 203.0.113.1
route add ::/0 via 2001:db8::1
END
ip -netns peers -batch - <<'END'
link set lo up
link set downlink up
address add 203.0.113.1/24 dev downlink
address add 2001:db8::1/64 dev downlink nodad
address add 198.51.100.1/32 dev lo
address add 10.9.0.1/32 dev lo
address add 169.254.9.1/32 dev lo
address add fd00:9::1/128 dev lo nodad
END

mkdir -p peers/{etc,rust}
cd peers
printf %s "$PEERS" >peers.py
printf %s "${KEYED_PEERS:-$PEERS}" >main.py
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.pem -days 2 \
    -subj /CN=peers -addext 'subjectAltName=DNS:*.example.test' 2>/dev/null
# An ordinary user cannot reach a toolchain in root's home directory.
mount --bind -o ro "$(rustc --print sysroot)" rust

replace() { cat >"etc/${1##*/}" && mount --bind "etc/${1##*/}" "$1"; }
replace /etc/resolv.conf <<<$'nameserver 203.0.113.1\nsearch .'
replace /etc/hosts <<<$'127.0.0.1 localhost shop.test # not.test\n::1 localhost\n192.0.2.9 office.test'
replace /etc/nsswitch.conf <<<$'passwd: files\ngroup: files\nhosts: files dns'
replace /etc/ssl/certs/ca-certificates.crt <tls.pem
replace /etc/passwd <<<"$(cat /etc/passwd)"$'\n'"git:*:0:0::$PWD/www:/bin/sh"

exec {output}< <(exec nsenter --net=/run/netns/peers /usr/bin/python3 main.py internet)
servers=$!
read -r -u "$output"
exec {output}<&-
cd ..

NETWORK_NAMESPACE=$(readlink /proc/self/ns/net) "$@"

kill "$servers"
wait "$servers" || true
# Whatever else still runs ends with this process, but Nexus must have left nothing.
for _ in {1..500}; do
    left=$(grep -lsz '^nexus' /proc/[0-9]*/cmdline) || [ -n "$left" ] || exit 0
    sleep 0.02
done
xargs cat <<<"$left" | tr '\0' ' ' | sed 's/^/left running: /' >&2
exit 1
