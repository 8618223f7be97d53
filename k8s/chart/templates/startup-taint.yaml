{{- include "skvaller.defaults" . -}}
{{- if .Values.startupTaint }}
{{- $name := printf "%s-%s" .Release.Namespace (include "skvaller.name" .) }}
{{- $account := printf "system:serviceaccount:%s:%s" .Release.Namespace (include "skvaller.name" .) }}
# A role cannot be limited to a pod's own node or to one field. This policy allows the account only to remove the startup
# taint from the node that its pod runs on.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [nodes, nodes/*]
  matchConditions:
    - name: by-this-account
      expression: request.userInfo.username == {{ $account | squote }}
  variables:
    - name: before
      expression: 'oldObject.spec.?taints.orValue([])'
    - name: after
      expression: 'object.spec.?taints.orValue([])'
  validations:
    - expression: >-
        'authentication.kubernetes.io/node-name' in request.userInfo.extra
        && request.userInfo.extra['authentication.kubernetes.io/node-name'] == [object.metadata.name]
      message: only the node that the pod runs on
    - expression: >-
        variables.after.all(taint, taint in variables.before)
        && variables.before.all(taint, taint in variables.after || taint.key == {{ .Values.startupTaint | squote }})
      message: only the start-up taint may be taken away
    - expression: >-
        object.metadata.?labels == oldObject.metadata.?labels
        && object.metadata.?annotations == oldObject.metadata.?annotations
        && object.metadata.?finalizers == oldObject.metadata.?finalizers
        && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
        && object.spec.?unschedulable == oldObject.spec.?unschedulable
        && object.spec.?podCIDRs == oldObject.spec.?podCIDRs
        && object.spec.?providerID == oldObject.spec.?providerID
      message: nothing else of the node may be changed
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "skvaller.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
