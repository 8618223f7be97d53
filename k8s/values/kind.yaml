# kind. containerd discards layers after unpacking them; pinBytesMax keeps those in use first.
#
# Node images whose containerd does not set config_path need it in the cluster's configuration:
#
#     containerdConfigPatches:
#       - |-
#         [plugins."io.containerd.grpc.v1.cri".registry]
#           config_path = "/etc/containerd/certs.d"
#
# A local registry such as localhost:5001 is mirrored only if a rule names it. Add this to your values:
#
#     config: |
#       [registries."localhost:5001"]
#       url = "http://kind-registry:5000"
#
# https://kind.sigs.k8s.io/docs/user/local-registry/
containerd:
  # Each node can use this share of the host's disk.
  pinBytesMax: 2%
  imageGcPercent: 100  # see below

# kind and minikube turn off the kubelet's disk eviction and image garbage collection, because nodes use the host's disk.
diskFreeMin: 2G
prefetch:
  diskPercentMax: 100
