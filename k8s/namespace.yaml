apiVersion: v1
kind: Namespace
metadata:
  name: skvaller
  labels:
    # The agents use their node's network, files and container runtime.
    pod-security.kubernetes.io/enforce: privileged
