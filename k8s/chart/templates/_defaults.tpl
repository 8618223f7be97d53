{{/*
`helm upgrade --reuse-values` renders these templates with the values.yaml of the installed chart, and a template cannot
read the new one. So the default of every value that chart 0.1.0 lacked is repeated here, and every template starts by
including "skvaller.defaults". A test keeps this list equal to values.yaml. It omits affinity, which users unset with null.
*/}}
{{- define "skvaller.addedValues" -}}
fullnameOverride: ""
nameOverride: ""
commonLabels: {}
image: {digest: ""}
address: ""
dualStack: false
containerd: {enabled: true, imageGcPercent: 85}
hosts: {mountDir: ""}
trustNodeCas: true
layoutBytesMax: 20G
diskFreeMin: ""
registryPullSecret: ""
cachePullSecret: ""
prefetch: {images: [], diskPercentMax: 75, pullSecret: "", rollouts: false, joinPercent: 0, joinTimeoutSeconds: 300, copies: 0}
push: {enabled: false, bytesMax: 10G, nodes: [], expiryDays: 0, registries: [], mirrorSets: false}
jobs: {enabled: false, registries: [docker.io], pullSecret: "", replicas: 2, diskGigabytes: 20, pushNamespaces: [], resources: {}, nodeSelector: {}, tolerations: []}
securityContextConstraints: ""
podMonitor: {relabelings: [], metricRelabelings: []}
networkPolicy: {enabled: false, from: []}
extraVolumes: []
extraVolumeMounts: []
serviceAccount: {annotations: {}}
dashboards: {annotations: {}}
{{- end }}

{{- define "skvaller.defaults" -}}
{{- include "skvaller.addMissing" (list .Values (include "skvaller.addedValues" . | fromYaml)) }}
{{- end }}

{{/* Adds the keys of the second map that the first lacks. Sprig's merge would also replace false, 0 and "". */}}
{{- define "skvaller.addMissing" -}}
{{- $values := first . }}
{{- range $key, $default := last . }}
{{- if kindIs "invalid" (index $values $key) }}
{{- $_ := set $values $key $default }}
{{- else if kindIs "map" $default }}
{{- include "skvaller.addMissing" (list (index $values $key) $default) }}
{{- end }}
{{- end }}
{{- end }}
