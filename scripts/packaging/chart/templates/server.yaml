{{- if .Values.server.enabled }}
{{- $server := .Values.server }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-server
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "nexus.labels" . | nindent 4 }}
spec:
  type: {{ $server.serviceType }}
  # No other server could take the clients, and one with a full disk still lets them read and delete.
  publishNotReadyAddresses: true
  ports: [{name: nexus, port: 7421}]
  selector: {{- include "nexus.labels" . | nindent 4 }}
    app.kubernetes.io/component: server
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-server
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "nexus.labels" . | nindent 4 }}
spec:
  # A second replica would be another volume.
  replicas: 1
  # Otherwise an upgrade never replaces a pod that is not ready.
  podManagementPolicy: Parallel
  serviceName: {{ .Release.Name }}-server
  selector:
    matchLabels: {{- include "nexus.labels" . | nindent 6 }}
      app.kubernetes.io/component: server
  template:
    metadata:
      labels: {{- include "nexus.labels" . | nindent 8 }}
        app.kubernetes.io/component: server
        {{- include "nexus.podLabels" $server | indent 8 }}
      annotations: {{ toJson $server.podAnnotations }}
    spec:
      serviceAccountName: {{ $server.serviceAccountName | default "default" | quote }}
      automountServiceAccountToken: false
      # Their variables can start with NEXUS_, like the settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 180
      priorityClassName: {{ $server.priorityClassName | quote }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson $server.nodeSelector }}
      {{- with $server.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      tolerations: {{ toJson $server.tolerations }}
      {{- $security := include "nexus.serverSecurity" . | fromYaml }}
      {{- range $name, $value := $server.securityContext }}
      {{- $_ := set $security $name $value }}
      {{- end }}
      securityContext: {{ toJson $security }}
      containers:
        - name: server
          {{- include "nexus.container" . | nindent 10 }}
          args:
            - serve
            - --listen=0.0.0.0:7421
            - --http=0.0.0.0:9742
            {{- range $server.args }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- range $server.env }}
            - {{ toJson . }}
            {{- end }}
            {{- with $server.postgres.secret }}
            - name: NEXUS_RECORD_STORE
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: url}
            {{- end }}
            {{- range $name, $key := dict "NEXUS_STORE" "url" "NEXUS_ENDPOINT" "endpoint" "NEXUS_REGION" "region" }}
            {{- with get $server.bucket $key }}
            - name: {{ $name }}
              value: {{ quote . }}
            {{- end }}
            {{- end }}
          {{- with $server.bucket.secret }}
          envFrom:
            - secretRef:
                name: {{ quote . }}
          {{- end }}
          ports:
            - {name: nexus, containerPort: 7421}
            - {name: http, containerPort: 9742}
          resources: {{ toJson $server.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/nexus}
            - {name: tmp, mountPath: /tmp}
            {{- range $server.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- range $server.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $server.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $server.storage.size | quote }}
{{- end }}
