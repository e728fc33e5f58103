image:
  # Where you have pushed the image of scripts/package.
  repository: localhost/nexus-fuse
  # The default is the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  # Such as [{name: registry}].
  pullSecrets: []

server:
  enabled: true
  # The claim for the data directory. It outlasts `helm uninstall`. These values cannot change: to grow it, edit the claim.
  storage:
    size: 20Gi
    # The default is the cluster's.
    className: ""
  postgres:
    # A Secret whose key `url` is postgres://USER:PASSWORD@HOST/DATABASE. Without one, users, grants and the log are in SQLite.
    secret: ""
  bucket:
    # Such as s3://BUCKET/PREFIX. Without one, content stays in the claim. Set it before the first start.
    url: ""
    endpoint: ""
    region: ""
    # A Secret whose keys become variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    secret: ""
  serviceType: ClusterIP
  # An existing service account, for a cloud's workload identity.
  serviceAccountName: ""
  # Further flags of `nexus-fuse serve`, such as [--memory=1G, --max-branches=500].
  args: []
  # As in a pod, such as for the files of --tls-cert and --tls-key.
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  priorityClassName: ""
  podAnnotations:
    prometheus.io/scrape: "true"
    prometheus.io/port: "9742"
    # A scale-down must not take the server away while nodes send their last changes.
    cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
  resources:
    requests: {cpu: 100m, memory: 384Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  # That of the pod. Each key replaces the chart's, which runs it with the user, group and fsGroup 10001.
  securityContext: {}

driver:
  enabled: true
  # HOST:PORT of the server. The default is the one of this release.
  server: ""
  # A ConfigMap whose key `ca.crt` verifies the server for tokens without a pin. It is read when the driver starts, and a
  # mount keeps it: add a new authority, restart the driver and replace the pods before the server's certificate changes.
  caConfigMap: ""
  # The kubelet's --root-dir.
  kubeletDir: /var/lib/kubelet
  # How long a pod's calls wait for an unreachable server, before they fail with EIO.
  serverTimeout: 5m
  # How long the unsent changes of a pod that has ended wait for an unreachable server, before they are given up.
  drainTimeout: 1h
  # The most volumes on one node. Each has a daemon, which no pod's limits cover.
  maxVolumes: 128
  # The port of the probes and metrics, on each node's address.
  httpPort: 9743
  priorityClassName: system-node-critical
  # These do not cover the daemons of the mounts.
  resources:
    requests: {cpu: 10m, memory: 128Mi}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
  affinity: {}
  podLabels: {}
  # That of the pod, such as for seLinuxOptions. Its container is always privileged, and runs as root.
  securityContext: {}

# Adds the ResourceQuota without which GKE refuses the priority classes system-*.
priorityQuota: true

metrics:
  # Adds a PodMonitor for the Prometheus operator. The pods always have prometheus.io annotations.
  podMonitor: false
  # Further labels of the PodMonitor, such as {release: kube-prometheus-stack}.
  labels: {}
