{{- include "skvaller.defaults" . -}}
{{- $name := include "skvaller.name" . }}
{{- if or (include "skvaller.leases" .) (include "skvaller.makesSecret" .) .Values.securityContextConstraints }}
# The pods' API permissions, each limited to one named object.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
rules:
  {{- if include "skvaller.makesSecret" . }}
  # Read the cluster secret, or write it if there is none yet.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}]
    verbs: [get, update]
  {{- end }}
  {{- with include "skvaller.leases" . }}
  # Create and renew the Lease through which agents find each other. A PUT creates it, so resourceNames applies.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ . }}]
    verbs: [get, create, update]
  {{- end }}
  {{- with .Values.securityContextConstraints }}
  - apiGroups: [security.openshift.io]
    resources: [securitycontextconstraints]
    resourceNames: [{{ . }}]
    verbs: [use]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
{{- end }}
