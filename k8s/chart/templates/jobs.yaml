{{- include "skvaller.defaults" . -}}
{{- if .Values.jobs.enabled }}
{{- with dict "Values" (deepCopy .Values) "Release" .Release "Chart" .Chart }}
{{- include "skvaller.discoverThroughService" .Values }}
{{- $name := printf "%s-jobs" (include "skvaller.name" .) }}
{{- $selector := include "skvaller.jobsSelector" . | fromYaml }}
{{- $labels := merge (deepCopy $selector) (include "skvaller.labels" . | fromYaml) | toYaml }}
{{- $disk := printf "%dG" (int .Values.jobs.diskGigabytes) }}
{{- /* The cache shrinks when the node's disk gets full, so a quarter is requested: default EKS nodes have only 18 GB. */}}
{{- $diskRequest := printf "%dM" (mul .Values.jobs.diskGigabytes 250) }}
{{- $usesApi := or (include "skvaller.leases" .) (include "skvaller.makesSecret" .) }}
# Agents for builds and CI jobs (docs/guides/ci-jobs.md): ordinary pods, without access to their node.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  replicas: {{ .Values.jobs.replicas }}
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (deepCopy $selector) (include "skvaller.labelsWith" (list . .Values.podLabels) | fromYaml) | toYaml | nindent 8 }}
      annotations:
        # Otherwise the emptyDirs keep the cluster autoscaler from removing the node.
        {{- merge (deepCopy (.Values.podAnnotations | default dict)) (dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "true") | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ include "skvaller.name" . }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- include "skvaller.dnsConfig" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .Values.graceSeconds 15 }}
      {{- with include "skvaller.pullSecrets" . | trim }}{{ . | nindent 6 }}{{ end }}
      {{- with .Values.jobs.nodeSelector | default .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.jobs.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- toYaml $selector | nindent 14 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      {{- if include "skvaller.makesSecret" . }}
      initContainers:
        - {{ include "skvaller.secretContainer" . | indent 10 | trim }}
          args: [secret, --name, {{ include "skvaller.name" . }}, --key, {{ .Values.secret.key }}, --output, {{ include "skvaller.secretFile" . }}]
          resources:
            {{- include "skvaller.smallResources" . | nindent 12 }}
          securityContext:
            {{- include "skvaller.unprivileged" . | nindent 12 }}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "skvaller.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          env:
            {{- include "skvaller.jobsEnvironment" . | nindent 12 }}
          ports:
            - name: mirror
              containerPort: 29989
            - name: push
              containerPort: 29988
            {{- range $port := list "peer" "publish" "router" "metrics" }}
            - name: {{ $port }}
              containerPort: {{ index $.Values.ports $port }}
            {{- end }}
          # An agent whose event loop stalls closes its ports and exits by itself.
          readinessProbe:
            httpGet:
              path: /v2/
              port: mirror
            periodSeconds: 5
            timeoutSeconds: 2
          # The Service sends connections for a moment longer. A refused one would fail a job in the middle of an image.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          resources:
            {{- merge (deepCopy (.Values.jobs.resources | default .Values.resources)) (dict "requests" (dict "ephemeral-storage" $diskRequest)) | toYaml | nindent 12 }}
          securityContext:
            {{- include "skvaller.unprivileged" . | nindent 12 }}
          volumeMounts:
            - name: state
              mountPath: /var/lib/skvaller
            - name: tmp
              mountPath: /tmp
            - name: secret
              mountPath: /etc/skvaller/secret
              readOnly: true
            {{- if .Values.jobs.pullSecret }}
            - name: login
              mountPath: /etc/skvaller/login
              readOnly: true
            {{- end }}
            {{- if include "skvaller.leases" . }}
            {{- include "skvaller.tokenMount" . | nindent 12 }}
            {{- end }}
            {{- with include "skvaller.settingsMounts" . | trim }}{{ . | nindent 12 }}{{ end }}
      volumes:
        - name: state
          emptyDir:
            sizeLimit: {{ $disk }}
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        {{- include "skvaller.settingsVolumes" . | nindent 8 }}
        {{- with .Values.jobs.pullSecret }}
        - name: login
          secret:
            secretName: {{ . }}
            defaultMode: 0400
            # Without it, the agent logs a warning and downloads anonymously.
            optional: true
        {{- end }}
        {{- if $usesApi }}
        {{- include "skvaller.tokenVolume" . | nindent 8 }}
        {{- end }}
---
# Not internalTrafficPolicy: Local. It drops packets where no agent is ready, and BuildKit then waits for minutes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  # An upload must continue at the agent where it started.
  sessionAffinity: ClientIP
  selector:
    {{- toYaml $selector | nindent 4 }}
  ports:
    - name: mirror
      port: 29989
      targetPort: mirror
    {{- if .Values.push.enabled }}
    - name: push
      port: 29988
      targetPort: push
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # The mirror port is open to all: it serves only public images, and a client whose packets are dropped stalls.
    # No selector matches the nodes' agents, which use the host network. They authenticate with the cluster secret.
    - ports:
        {{- range $port := list "mirror" "peer" "publish" "router" "metrics" }}
        - protocol: TCP
          port: {{ $port }}
        {{- end }}
    {{- if and .Values.push.enabled .Values.jobs.pushNamespaces }}
    - ports:
        - protocol: TCP
          port: push
      from:
        - namespaceSelector:
            matchExpressions:
              - key: kubernetes.io/metadata.name
                operator: In
                values: {{ toJson .Values.jobs.pushNamespaces }}
    {{- end }}
  # Registries can be anywhere.
  egress:
    - {}
{{- end }}
{{- end }}
