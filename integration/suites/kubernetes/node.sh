#!/usr/bin/env bash
# The first process of the node that cluster.sh makes. It starts Kubernetes and runs the script, whose end ends all.
set -euo pipefail
NODE=192.0.2.1

say() { echo "[$SECONDS s] $*"; }

# shellcheck source=integration/polling/polling.sh
. "$(dirname "$0")/polling.sh"
WAIT_SECONDS=300 POLL_SECONDS=1

start() { "$@" >"/var/log/$1.log" 2>&1 & }

api() { curl -fsS -m 30 --cacert /test/cert -H 'Authorization: Bearer dummy' "https://127.0.0.1:6443$1"; }

enter_root() {
    local controllers
    mount --rbind /mnt /mnt
    cd /mnt
    mount -t proc proc proc
    mount -t sysfs sysfs sys
    mount -t devpts devpts dev/pts
    mount -t tmpfs tmpfs run
    mount -t tmpfs tmpfs sys/fs/cgroup
    while IFS=: read -r _ controllers _; do
        [ -z "$controllers" ] || mount --mkdir -t cgroup -o "$controllers" cgroup "sys/fs/cgroup/${controllers#name=}"
    done </proc/self/cgroup
    pivot_root . old
    export PATH=/test/bin:/test/kubernetes:/usr/sbin:/usr/bin:/sbin:/bin:/test/busybox
    /bin/busybox --install -s /test/busybox
    umount --lazy /old
    mount --make-rshared /
    cd /test
}

configure() {
    hostname node
    ip link set lo up
    ip link add lan type bridge
    ip address add $NODE/24 dev lan
    ip link set lan up
    ip route add 203.0.113.0/24 dev lan
    printf '%s\n' root:x:0:0::/root:/bin/sh nobody:x:65534:65534::/:/bin/sh >/etc/passwd
    echo root:x:0: >/etc/group
    printf '%s\n' '127.0.0.1 localhost' "$NODE node" >/etc/hosts
    : >/etc/resolv.conf
    printf '%032d\n' 1 >/etc/machine-id
    echo dummy,admin,1,system:masters >tokens
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
clusters: [{name: test, cluster: {server: "https://127.0.0.1:6443", certificate-authority: /test/cert}}]
users: [{name: test, user: {token: dummy}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
tlsCertFile: /test/cert
tlsPrivateKeyFile: /test/key
clusterDNS: [$NODE]
clusterDomain: cluster.local
syncFrequency: 10s
makeIPTablesUtilChains: false
failSwapOn: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
END
    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_apparmor = true
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
END
    cat >/etc/cni/net.d/pods.conf <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "subnet": "198.51.100.0/24"}}
END
}

# The image that holds the namespaces of each pod.
make_pause_image() {
    tar -C / -cf layer.tar bin/busybox
    cat >config.json <<END
{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/bin/busybox", "sleep", "1d"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <layer.tar | cut -d ' ' -f 1)"]}}
END
    echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
    tar -cf pause.tar layer.tar config.json manifest.json
}

start_kubernetes() {
    local controllers=serviceaccount,root-ca-cert-publisher,nodelifecycle,garbagecollector,endpointslice
    controllers+=,statefulset,daemonset,job,persistentvolume-binder,resourcequota
    start etcd --data-dir /run/etcd --unsafe-no-fsync
    start containerd --config containerd.toml
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --tls-cert-file cert --tls-private-key-file key \
        --token-auth-file tokens --authorization-mode RBAC --allow-privileged --advertise-address $NODE \
        --service-account-key-file key --service-account-signing-key-file key --service-account-issuer https://node \
        --service-cluster-ip-range 203.0.113.0/24 --enable-priority-and-fairness=false
    wait_until ctr -n k8s.io images import pause.tar
    wait_until ctr -n k8s.io images import nexus.tar
    wait_until api /readyz
    start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $NODE
    start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
    start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --root-ca-file cert \
        --node-monitor-grace-period 10m --controllers $controllers
    wait_until kubectl wait --for condition=Ready node/node
    start kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --conntrack-max-per-core 0 \
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    wait_until api /api/v1/namespaces/default/serviceaccounts/default
}

show_failure() {
    set +e
    trap - ERR
    { tail -n 3 /var/log/*.log; tail -n 12 /var/log/pods/*/*/*.log /run/nexus-csi/*/log; } | cut -c -400
    kubectl get pods --all-namespaces
    kubectl get events --all-namespaces --field-selector type=Warning
}

enter_root
export HOME=/root KUBECONFIG=/test/kubeconfig GOGC=400
set -E
trap 'echo "failed at line $LINENO: $BASH_COMMAND" >&2' ERR
trap 'show_failure >&2' EXIT
configure
make_pause_image
start_kubernetes
say "the node is ready"
# shellcheck source=/dev/null
. script.sh
trap - EXIT
