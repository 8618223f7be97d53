{{- include "skvaller.defaults" . -}}
{{- if .Values.networkPolicy.enabled }}
# Opens the agents' ports for network plugins that apply policies to host-network pods. Most do not.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "skvaller.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "skvaller.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        {{- range $port := list "peer" "publish" "router" "metrics" }}
        - protocol: TCP
          port: {{ index $.Values.ports $port }}
        {{- end }}
      {{- with .Values.networkPolicy.from }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  # Registries can be anywhere.
  egress:
    - {}
{{- end }}
