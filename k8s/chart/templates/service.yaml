{{- include "skvaller.defaults" . -}}
{{- if .Values.seeding.service }}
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
