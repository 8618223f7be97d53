{{- include "skvaller.defaults" . -}}
{{- if and .Values.push.enabled .Values.push.mirrorSets }}
{{- range $by := list "Tag" "Digest" }}
---
# CRI-O gets pushed names from the agent, and never asks the DNS or a real registry for them.
apiVersion: config.openshift.io/v1
kind: Image{{ $by }}MirrorSet
metadata:
  name: {{ $.Release.Namespace }}-{{ include "skvaller.name" $ }}-pushed
  labels:
    {{- include "skvaller.labels" $ | nindent 4 }}
spec:
  image{{ $by }}Mirrors:
    {{- range include "skvaller.pushedRegistries" $ | splitList " " }}
    - source: {{ . | quote }}
      mirrors:
        {{- $registry := . }}
        {{- /* CRI-O uses only a port that the operator has listed as insecure, which can still be the usual one. */}}
        {{- range list (include "skvaller.plainPort" $) (toString $.Values.ports.client) | uniq }}
        - "127.0.0.1:{{ . }}/{{ $registry }}"
        {{- end }}
      mirrorSourcePolicy: NeverContactSource
    {{- end }}
{{- end }}
{{- end }}
