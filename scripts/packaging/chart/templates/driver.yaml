{{- if .Values.driver.enabled }}
{{- $driver := .Values.driver }}
{{- if not (or $driver.server .Values.server.enabled) }}
{{- fail "without a server in this release, set driver.server to HOST:PORT" }}
{{- end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.nexusfs
  labels: {{- include "nexus.labels" . | nindent 4 }}
spec:
  attachRequired: false
  volumeLifecycleModes: [Ephemeral, Persistent]
  # A new branch is named after its pod.
  podInfoOnMount: true
  # Brings a Secret's new token to running pods.
  requiresRepublish: true
  # The driver applies fsGroup itself. The kubelet would change the group and mode of every file.
  fsGroupPolicy: None
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-driver
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "nexus.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "nexus.labels" . | nindent 6 }}
      app.kubernetes.io/component: driver
  template:
    metadata:
      labels: {{- include "nexus.labels" . | nindent 8 }}
        app.kubernetes.io/component: driver
        {{- include "nexus.podLabels" $driver | indent 8 }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "{{ $driver.httpPort }}"}
    spec:
      # The daemons of the mounts outlive this pod, so they cannot use its process ids or its network.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      enableServiceLinks: false
      priorityClassName: {{ $driver.priorityClassName | quote }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson $driver.nodeSelector }}
      {{- with $driver.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      tolerations: {{ toJson $driver.tolerations }}
      {{- with $driver.securityContext }}
      securityContext: {{ toJson . }}
      {{- end }}
      containers:
        - name: driver
          {{- include "nexus.container" . | nindent 10 }}
          command: [nexus-csi]
          args:
            - {{ $driver.kubeletDir | quote }}
            - --server={{ $driver.server | default (printf "%s-server.%s.svc:7421" .Release.Name .Release.Namespace) }}
            - --node=$(NODE_NAME)
            - --http=$(NODE_IP):{{ $driver.httpPort }}
            - --cgroups=/run/cgroups
            - --server-timeout={{ $driver.serverTimeout }}
            - --drain-timeout={{ $driver.drainTimeout }}
            - --max-volumes={{ int $driver.maxVolumes }}
            {{- if $driver.caConfigMap }}
            - --tls-ca=/etc/nexus-ca/ca.crt
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: NODE_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
          ports:
            - name: http
              containerPort: {{ $driver.httpPort }}
          resources: {{ toJson $driver.resources }}
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
          volumeMounts:
            - {name: pods, mountPath: "{{ $driver.kubeletDir }}/pods", mountPropagation: Bidirectional}
            - {name: registry, mountPath: "{{ $driver.kubeletDir }}/plugins_registry"}
            - {name: state, mountPath: /run/nexus-csi}
            - {name: sockets, mountPath: /run/nexus-remote}
            - {name: cgroups, mountPath: /run/cgroups}
            {{- if $driver.caConfigMap }}
            - {name: ca, mountPath: /etc/nexus-ca}
            {{- end }}
      volumes:
        - name: pods
          hostPath: {path: "{{ $driver.kubeletDir }}/pods", type: Directory}
        - name: registry
          hostPath: {path: "{{ $driver.kubeletDir }}/plugins_registry", type: Directory}
        - name: state
          hostPath: {path: /run/nexus-csi, type: DirectoryOrCreate}
        - name: sockets
          hostPath: {path: /run/nexus-remote, type: DirectoryOrCreate}
        - name: cgroups
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        {{- with $driver.caConfigMap }}
        - name: ca
          configMap:
            name: {{ quote . }}
        {{- end }}
{{- end }}
