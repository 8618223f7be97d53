{{/* The kubelet's credential provider, for prefetch.provider. */}}

{{/* Its command on each platform's nodes, from amazon-eks-ami, bottlerocket-core-kit, GCE's node scripts and AgentBaker.
     The chart does not mount azure.json, because that file can hold a secret for the whole cloud account. */}}
{{- define "skvaller.knownProviders" -}}
aks: /var/lib/kubelet/credential-provider/acr-credential-provider /etc/kubernetes/azure.json
bottlerocket: /usr/libexec/kubernetes/kubelet/plugins/ecr-credential-provider
eks: /etc/eks/image-credential-provider/ecr-credential-provider
gke: /home/kubernetes/bin/auth-provider-gcp get-credentials
{{- end }}

{{/* Its `directory` on the node, and its `command` in the agent's container. Empty if it is off. */}}
{{- define "skvaller.provider" -}}
{{- with $command := .Values.prefetch.provider }}
{{- if kindIs "bool" . }}
{{- $known := include "skvaller.knownProviders" $ | fromYaml }}
{{- $advice := printf "prefetch.provider=true needs one of these values for platform: %s. Elsewhere, set prefetch.provider to the provider's path on the node, followed by its arguments" (keys $known | sortAlpha | join ", ") }}
{{- $command = get $known $.Values.platform | required $advice }}
{{- end }}
{{- $pattern := `(?s)^\s*((?:\w+=\S*\s+)*)(/\S+)(/[^/\s]+(?:\s.*)?)$` }}
{{- if not (regexMatch $pattern $command) }}
{{- fail "prefetch.provider must be true, false, or the provider's absolute path on the node, followed by its arguments" }}
{{- end }}
directory: {{ regexReplaceAll $pattern $command "${2}" | quote }}
command: {{ regexReplaceAll $pattern $command "${1}/run/skvaller/provider${3}" | trim | quote }}
{{- end }}
{{- end }}
