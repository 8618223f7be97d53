{{- include "skvaller.defaults" . -}}
{{- /* With apiServer, job agents use it. So do the old agents during the rollout that sets that value. */}}
{{- if or .Values.seeding.service .Values.apiServer }}
# This name resolves to all agents, and a new agent can join through any of them. It includes agents that are not ready,
# so that the first ones find each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "skvaller.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "skvaller.selector" . | nindent 4 }}
  ports:
    - name: router
      port: {{ .Values.ports.router }}
      targetPort: router
{{- end }}
