{{- include "skvaller.defaults" . -}}
# The pods' own account. Its token is mounted only in the containers that use the API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "skvaller.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
