{{/* Places a single pod that must stay off dead nodes. It cannot tolerate all taints as the agents do, and in return it
     is not limited to their nodes. */}}
{{- define "skvaller.anyLiveNode" -}}
nodeSelector:
  {{- merge (pick (.Values.nodeSelector | default dict) "kubernetes.io/arch") (dict "kubernetes.io/os" "linux") | toYaml | nindent 2 }}
tolerations:
  {{- range list "node-role.kubernetes.io/control-plane" "node-role.kubernetes.io/master" "CriticalAddonsOnly" .Values.startupTaint | compact }}
  - {key: {{ quote . }}, operator: Exists}
  {{- end }}
  {{- range .Values.tolerations }}
  {{- if and .key (not (has .key (list "node.kubernetes.io/unreachable" "node.kubernetes.io/not-ready"))) }}
  - {{ toJson . }}
  {{- end }}
  {{- end }}
{{- end }}
