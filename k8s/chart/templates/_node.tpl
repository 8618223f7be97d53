{{/* The node's directories with the runtime's settings: its hosts.toml files, the CAs that it trusts, and the kubelet's
     credential provider. */}}

{{/* containerd's config_path: hosts.certsDir, or containerd's default. */}}
{{- define "skvaller.certsDirs" -}}
{{ .Values.hosts.certsDir | default "/etc/containerd/certs.d:/etc/docker/certs.d" }}
{{- end }}

{{/* The directories to mount for that config_path, separated by colons.

     For a list, the parent of the first directory is mounted: it contains containerd's configuration, and the combined
     path that containerd's transfer service reads. The parent is also mounted if others manage the files, because a mount
     of the directory itself would keep showing the old one after they replace it. */}}
{{- define "skvaller.certsMounts" -}}
{{- $dirs := splitList ":" (include "skvaller.certsDirs" .) }}
{{- $parent := first $dirs | clean | dir }}
{{- if and .Values.hosts.mountDir (hasPrefix (printf "%s/" (clean .Values.hosts.mountDir)) (first $dirs)) }}
{{- prepend (rest $dirs) .Values.hosts.mountDir | join ":" }}
{{- else if not (or .Values.hosts.enabled .Values.hosts.certsDir) }}
{{- /* /etc may be read-only, so that the kubelet could not create /etc/docker. */}}
{{- $parent }}
{{- else if or (rest $dirs) (and (not .Values.hosts.enabled) (ne (dir $parent) "/")) }}
{{- prepend (rest $dirs) $parent | join ":" }}
{{- else }}
{{- first $dirs }}
{{- end }}
{{- end }}

{{- define "skvaller.certsVolumes" -}}
{{- range $index, $dir := splitList ":" (include "skvaller.certsMounts" .) }}
- name: certs-{{ $index }}
  hostPath:
    path: {{ $dir }}
    type: DirectoryOrCreate
{{- end }}
{{- end }}

{{/* All such directories that the agent reads, by the name of their volume. Their files refer to each other by absolute
     path, so a directory is mounted at its `path` on the node unless it has a `mountPath`. */}}
{{- define "skvaller.nodeDirs" -}}
{{- $dirs := dict }}
{{- if or .Values.hosts.enabled .Values.containerd.enabled }}
{{- range $index, $dir := splitList ":" (include "skvaller.certsMounts" .) }}
{{- $_ := set $dirs (printf "certs-%d" $index) (dict "path" $dir "isShared" $.Values.hosts.enabled) }}
{{- end }}
{{- else }}
{{- $_ := set $dirs "node-containers" (dict "path" "/etc/containers") }}
{{- $_ := set $dirs "node-registry-cas" (dict "path" "/etc/docker/certs.d") }}
{{- end }}
{{- if .Values.trustNodeCas }}
{{- $_ := set $dirs "node-trust-store" (dict "path" "/etc/ssl/certs" "mountPath" "/run/skvaller/node-cas") }}
{{- /* On RHEL, Amazon Linux and their relatives, that directory only has links into this one. The kubelet creates it
       elsewhere, but cannot where /etc is read-only, as on Talos. Such systems have /etc/pki. */}}
{{- $mayBeReadOnly := or (hasPrefix "/etc/cri/" .Values.hosts.certsDir) (and .Values.containerd.enabled (not .Values.hosts.enabled)) }}
{{- $_ := set $dirs "node-trust-bundles" (dict "path" (ternary "/etc/pki" "/etc/pki/ca-trust/extracted" $mayBeReadOnly)) }}
{{- end }}
{{- /* The whole directory, because a missing file would keep the pod from starting. */}}
{{- with include "skvaller.provider" . | fromYaml }}
{{- $_ := set $dirs "node-provider" (dict "path" .directory "mountPath" "/run/skvaller/provider") }}
{{- end }}
{{- /* A container does not start if two read-only mounts overlap, so extraVolumeMounts take precedence. */}}
{{- range $name, $dir := $dirs }}
{{- $ours := printf "%s/" ($dir.mountPath | default $dir.path) }}
{{- range $.Values.extraVolumeMounts }}
{{- $theirs := printf "%s/" (clean .mountPath) }}
{{- if and (not $dir.isShared) (or (hasPrefix $ours $theirs) (hasPrefix $theirs $ours)) }}{{ $_ := unset $dirs $name }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $dirs }}
{{- end }}
