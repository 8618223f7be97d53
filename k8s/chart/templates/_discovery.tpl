{{/* How the pods find the API server and each other. */}}

{{/* The variables that replace the API server's Service address, which works only once kube-proxy runs. */}}
{{- define "skvaller.apiServerVariables" -}}
{{- with .Values.apiServer }}
{{- /* Some versions of kubectl print colours even into a pipe. */}}
{{- $url := regexReplaceAll `\x1b\[[0-9;]*m` . "" | trim }}
{{- $pattern := `^(?:https://)?([A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9A-Fa-f:.]+\])(?::([1-9][0-9]{0,4}))?/?$` }}
{{- $port := regexReplaceAll $pattern $url "${2}" | default "443" }}
{{- if or (not (regexMatch $pattern $url)) (gt (atoi $port) 65535) }}
{{- fail "apiServer must be https://HOST or https://HOST:PORT, without a path. If kubectl goes through a proxy, use the `server` in a kubelet's kubeconfig" }}
{{- end -}}
- name: KUBERNETES_SERVICE_HOST
  value: {{ regexReplaceAll $pattern $url "${1}" | trimAll "[]" | quote }}
- name: KUBERNETES_SERVICE_PORT
  value: {{ quote $port }}
{{- end }}
{{- end }}

{{/* SKVALLER_SEEDS: the headless Service, the Lease, and the value `seeds`. The Service's name has no dots, so that
     the pod's namespace is searched first, and discovery does not wait for name servers outside the cluster. */}}
{{- define "skvaller.seeds" -}}
{{- $seeds := list }}
{{- if and .Values.seeding.service (not .Values.apiServer) }}
{{- $seeds = append $seeds (printf "%s:%v" (include "skvaller.name" .) .Values.ports.router) }}
{{- end }}
{{- if or .Values.seeding.lease .Values.apiServer }}
{{- $seeds = append $seeds (printf "lease:%s" (include "skvaller.name" .)) }}
{{- end }}
{{- range .Values.seeds }}
{{- if and $.Values.apiServer (regexMatch `^([a-z0-9-]+|[a-z0-9.-]+\.svc(\.cluster\.local\.?)?):[0-9]+$` .) }}
{{- fail (printf "with apiServer, agents cannot resolve a Service such as the seed %s. To join another release, set apiServer there first, and write lease:NAME here. For a machine, write its full name or its address" .) }}
{{- end }}
{{- end }}
{{- join "," (concat $seeds .Values.seeds) }}
{{- end }}

{{/* The names of the Leases among the seeds, separated by commas. */}}
{{- define "skvaller.leases" -}}
{{- $names := list }}
{{- range include "skvaller.seeds" . | splitList "," }}
{{- if hasPrefix "lease:" . }}{{ $names = append $names (trimPrefix "lease:" .) }}{{ end }}
{{- end }}
{{- uniq $names | join ", " }}
{{- end }}

{{/* Changes a copy of the values for the job agents. With apiServer they join through the Service, and never hold a Lease:
     a new node could not reach their addresses before its network plugin runs. */}}
{{- define "skvaller.discoverThroughService" -}}
{{- if .apiServer }}
{{- $_ := set . "apiServer" "" }}
{{- $_ := set . "seeding" (dict "service" true "lease" false) }}
{{- $_ := set . "seeds" list }}
{{- end }}
{{- end }}
