#!/usr/bin/env bash
# Follows the guide on the node of node.sh, and then deletes the pods of the driver and the server under fsx.

# Prints the block number $2 among the guide's blocks of the language $1.
guide() { awk -v start="\`\`\`$1" -v n="$2" '/^```/ { on = $0 == start && ++seen == n; next } on' kubernetes.md; }

in_phase() { api "/api/v1/namespaces/default/pods/$1" | grep "\"phase\": \"$2\""; }

# Starts the pod $1 with the volume $2 at /work, and the script $3. /test is a directory of the server.
pod() {
    kubectl create --validate=false -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  restartPolicy: ${restart:-Never}
  securityContext: {runAsUser: 1000, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  volumes: [{name: work, $2}, {name: test, $(inline 'directory: /test')}]
  containers:
    - name: main
      image: $image
      command: [sh, -ec, 'cd /work; $3']
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: work, mountPath: /work}, {name: test, mountPath: /test}]
END
}

inline() { echo "csi: {driver: csi.nexusfs, nodePublishSecretRef: {name: nexus-token}, volumeAttributes: {uid: '1000', $1}}"; }

daemons() { { grep -ls -- '--daemo[n]' /proc/[0-9]*/cmdline || true; } | cut -d / -f 3; }

is_clean() { ! grep . <(grep fuse.nexus /proc/mounts; daemons; find /run/nexus-csi /run/nexus-remote -mindepth 1); }

start_stores() {
    local as_nobody=(setpriv --reuid 65534 --regid 65534 --clear-groups)
    "${as_nobody[@]}" /usr/lib/postgresql/15/bin/initdb --no-sync --auth trust --username nexus /tmp/postgres >/dev/null
    echo 'host all all all trust' >/tmp/postgres/pg_hba.conf
    start "${as_nobody[@]}" /usr/lib/postgresql/15/bin/postgres -D /tmp/postgres -h "$NODE" -k /tmp -F
    mkdir -p /tmp/s3/bucket
    sleep 1d | nexus-s3-server 9000 /tmp/s3 >/var/log/s3.log 2>&1 &
    # That server listens only on loopback.
    start busybox nc -ll -p 9001 -e busybox nc 127.0.0.1 9000
    kubectl create namespace nexus
    kubectl create -n nexus secret generic db --from-literal "url=postgres://nexus@$NODE/postgres"
    kubectl create -n nexus secret generic keys --from-literal={AWS_{ACCESS_KEY_ID,SECRET_ACCESS_KEY}=nexus-test,AWS_EC2_METADATA_DISABLED=true}
}

install_chart() {
    mkdir /var/lib/claim
    kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: server}
spec: {capacity: {storage: 20Gi}, accessModes: [ReadWriteOnce], local: {path: /var/lib/claim},
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}}
END
    helm install nexus chart --namespace nexus --create-namespace >/dev/null --set server.postgres.secret=wrong \
        --set "server.bucket.url=s3://bucket/team,server.bucket.endpoint=http://$NODE:9001,server.bucket.secret=keys,server.bucket.region=test"
    # An upgrade must repair a server that has never been ready.
    wait_until kubectl get -n nexus pod nexus-server-0
    helm upgrade nexus chart --namespace nexus --reuse-values --wait=legacy --set server.postgres.secret=db >/dev/null
    wait_until kubectl wait -n nexus --for condition=Ready pods --all
    # In the place of the cluster's DNS.
    start dnsmasq --no-daemon --no-resolv --local=/local/ --bind-interfaces --listen-address "$NODE" \
        --host-record "nexus-server.nexus.svc.cluster.local,$(kubectl get -n nexus service nexus-server -o 'jsonpath={.spec.clusterIP}')"
    image=$(kubectl get -n nexus pod nexus-server-0 -o 'jsonpath={.spec.containers[0].image}')
    kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
    mkdir -p app/data
    echo base >app/base
    eval "$(guide sh 1)"
    tar -C bin -c fsx | nexus import /test
    nexus grant agents editor /test
}

two_jobs_merge() {
    local branch
    guide yaml 1 | sed "s|image: .*|image: $image|" >job.yaml
    kubectl create -f job.yaml
    sed 's/name: fix$/name: tidy/' job.yaml | kubectl create -f -
    wait_until kubectl wait --for condition=Complete job/fix job/tidy
    wait_until is_clean
    [[ $(nexus ls /app) != *txt* ]]
    nexus branch ls | tee branches
    grep -oE '^default\.(fix|tidy)-[^ ]+' branches | while read -r branch; do nexus merge "$branch" </dev/null; done
    [ "$(nexus ls /app | grep -c txt)" = 2 ]
}

other_kinds_work() {
    nexus snapshot create /app old
    nexus branch create /app made
    guide yaml 2 | kubectl create -f -
    pod writer 'persistentVolumeClaim: {claimName: data}' 'echo shared >file; until [ -e seen ]; do sleep 1; done'
    pod reader 'persistentVolumeClaim: {claimName: data}' 'until grep -s shared file; do sleep 1; done; touch seen'
    pod snapshot "$(inline 'snapshot: old')" 'grep base base; ! touch file'
    pod killed "$(inline 'branch: made')" 'echo work >file; exec 3<base; touch /test/written; sleep 1d'
    pod wrong "$(inline 'brunch: made')" true
    for name in writer reader snapshot; do wait_until in_phase $name Succeeded; done
    wait_until nexus cat /test/written
    wait_until sh -c 'kubectl get events | grep "unknown volume attribute"'
    kubectl delete pod killed wrong --force --grace-period 0
    wait_until is_clean
    nexus merge made
    [ "$(nexus cat /app/file)" = work ]
}

a_dead_mount_returns() {
    restart=OnFailure pod revived "$(inline 'branchOf: /app, delegate: "false"')" \
        'if [ ! -e first ]; then touch first /test/waiting; while ls >/dev/null; do sleep 1; done; exit 1; fi'
    wait_until nexus cat /test/waiting
    daemons | xargs kill -TERM
    wait_until in_phase revived Succeeded
    wait_until is_clean
}

rounds() { cat /var/log/pods/default_"$1"_*/main/0.log | grep -c 'A-OK' || true; }
has_more_rounds() { [ "$(rounds "$1")" -gt "$2" ] || in_phase "$1" Failed; }

# Waits until each fsx has begun and finished another round.
fsx_goes_on() {
    for name in fsx-branch fsx-shared; do
        wait_until has_more_rounds $name $(($(rounds $name) + 1))
        in_phase $name Running >/dev/null
    done
    say "fsx goes on after $1"
}

fsx_survives() {
    local loop='cp /test/fsx /tmp; until [ -e /test/stop ]; do /tmp/fsx -N 100 -P /tmp fsx.data; done' old
    pod fsx-branch "$(inline 'branchOf: /app, branch: fsx')" "$loop"
    pod fsx-shared 'persistentVolumeClaim: {claimName: data}' "$loop"
    for name in fsx-branch fsx-shared; do wait_until in_phase $name Running; done
    fsx_goes_on "its start"

    old=$(kubectl get -n nexus pod -l app.kubernetes.io/component=driver -o 'jsonpath={..containerID}')
    kubectl delete -n nexus pod -l app.kubernetes.io/component=driver
    wait_until sh -c "! ctr -n k8s.io snapshots ls | grep ${old##*/} && ! find /sys/fs/cgroup -name ${old##*/} | grep ."
    fsx_goes_on "the driver's container and cgroup are gone"
    helm upgrade nexus chart --namespace nexus --reuse-values --set driver.drainTimeout=2h >/dev/null
    kubectl rollout status -n nexus daemonset/nexus-driver --timeout 5m
    fsx_goes_on "an upgrade of the driver"

    old=$(nexus token ls | awk '/user:agents/ { print $1 }')
    eval "$(guide sh 2)"
    wait_until sh -c "! grep -h $old /run/nexus-csi/*/token >/dev/null"
    fsx_goes_on "a new token"
    nexus token revoke "$old"

    kubectl delete -n nexus pod nexus-server-0
    wait_until kubectl wait -n nexus --for condition=Ready pod/nexus-server-0
    fsx_goes_on "the server's pod was deleted"
    touch stop
    tar -c stop | nexus import /test
    for name in fsx-branch fsx-shared; do wait_until in_phase $name Succeeded; done
    wait_until is_clean
    nexus merge fsx
}

stores_and_metrics_work() {
    nexus flush
    find /tmp/s3/bucket -type f | grep -c blobs
    /usr/lib/postgresql/15/bin/pg_dump --host "$NODE" --username nexus postgres | grep -c agents
    curl -fsS "http://$NODE:9743/metrics" | grep -x 'nexus_csi_losses_total 0'
    curl -fsS "http://$(kubectl get -n nexus pod nexus-server-0 -o 'jsonpath={.status.podIP}'):9742/metrics" | grep -c ^nexus_server_
}

for step in start_stores install_chart two_jobs_merge other_kinds_work a_dead_mount_returns fsx_survives stores_and_metrics_work; do
    say "$step"
    $step
done
helm uninstall nexus --namespace nexus
wait_until sh -c '! pidof nexus-fuse'
say "all is gone"
