{{- include "skvaller.defaults" . -}}
{{- if and (hasPrefix "system-" .Values.priorityClassName) (ne .Release.Namespace "kube-system") }}
# Outside kube-system, GKE admits pods with a system priority class only if a quota covers that class.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "skvaller.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
spec:
  hard:
    pods: 1G
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [{{ .Values.priorityClassName }}]
{{- end }}
