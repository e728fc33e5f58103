{{- $classes := list }}
{{- range list .Values.driver .Values.server }}
{{- if and .enabled (hasPrefix "system-" (toString .priorityClassName)) }}
{{- $classes = append $classes .priorityClassName }}
{{- end }}
{{- end }}
{{- if and .Values.priorityQuota $classes (ne .Release.Namespace "kube-system") }}
# GKE admits pods of these classes only to a namespace that has a quota for them. It is not meant to limit anything.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ .Release.Name }}-critical-pods
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "nexus.labels" . | nindent 4 }}
spec:
  hard: {pods: 1G}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: {{ toJson (uniq $classes) }}}
{{- end }}
