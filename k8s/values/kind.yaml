# kind. containerd discards layers after unpacking them; pinBytesMax keeps the newest.
#
# Node images whose containerd does not set config_path need it in the cluster's configuration:
#
#     containerdConfigPatches:
#       - |-
#         [plugins."io.containerd.grpc.v1.cri".registry]
#           config_path = "/etc/containerd/certs.d"
#
# https://kind.sigs.k8s.io/docs/user/local-registry/
containerd:
  pinBytesMax: 2Gi
