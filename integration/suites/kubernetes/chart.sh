#!/usr/bin/env bash
# Lints and renders the Helm chart, without a cluster.
set -euo pipefail
chart=$(dirname "$0")/../../../scripts/packaging/chart

helm() { HOME=$PWD KUBECONFIG=/dev/null "$TOOLS/helm/bin/helm" "$@" --kube-version 1.34.0; }

render() {
    helm lint --quiet --strict "$chart" "$@"
    helm template team "$chart" --namespace files "$@" >rendered
}

has() {
    for text in "$@"; do
        grep -qF -- "$text" rendered || { echo "missing: $text"; exit 1; }
    done
}

lacks() { ! grep -E -- "$1" rendered; }

read -r _ version _ < <("$PROGRAM" --version)
render
has "localhost/nexus-fuse:$version" --server=team-server.files.svc:7421 --http=0.0.0.0:9742 /healthz /readyz
has ResourceQuota '["system-node-critical"]' '"runAsUser":10001'
lacks 'NEXUS_[A-Z]|PodMonitor|envFrom'

render --set server.postgres.secret=db,server.storage.className=fast,metrics.podMonitor=true,driver.caConfigMap=ca \
    --set server.bucket.url=s3://bucket/team,server.bucket.secret=keys,server.bucket.region=here,'server.args={--memory=1G}'
has NEXUS_RECORD_STORE '"s3://bucket/team"' NEXUS_REGION '"keys"' '"fast"' PodMonitor --tls-ca --memory=1G
{ "$PROGRAM" serve --help; "$PROGRAM" csi --help; } >flags
grep -oE -- '--[a-z-]+=' rendered | while read -r flag; do
    grep -qF -- "${flag%=} <" flags || { echo "no such flag: $flag"; exit 1; }
done

render --set server.enabled=false,driver.server=hub:7421,driver.kubeletDir=/data/kubelet
has --server=hub:7421 /data/kubelet/pods
lacks 'StatefulSet|/var/lib/kubelet'

render --set 'server.env[0].name=EXTRA,server.extraVolumes[0].name=tls,server.extraVolumeMounts[0].mountPath=/tls' \
    --set server.priorityClassName=high,server.podAnnotations.team=a,metrics.podMonitor=true,metrics.labels.release=stack
has '"EXTRA"' '"tls"' '"/tls"' '"high"' '"team":"a"' safe-to-evict 'release: stack'

render --set driver.enabled=false
lacks 'DaemonSet|CSIDriver|privileged|ResourceQuota'

for part in server driver; do
    render --set "$part.podLabels.cost=12,$part.securityContext.runAsNonRoot=false,priorityQuota=false" \
        --set "$part.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=1"
    has '        "cost": "12"' '"runAsNonRoot":false' '"fsGroup":10001' 'affinity: {"nodeAffinity"'
    lacks ResourceQuota
done

helm template team "$chart" --set 'server.podLabels.app\.kubernetes\.io/name=other' >rendered 2>&1 && exit 1
has 'selects its pods'

helm template team "$chart" --set server.enabled=false >rendered 2>&1 && exit 1
has 'set driver.server'

helm template team "$chart" --set driver.draintimeout=2h >rendered 2>&1 && exit 1
has draintimeout
