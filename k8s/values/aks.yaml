# Azure Kubernetes Service. The default paths fit, config_path is set, and containerd keeps its layers.
#
# Node pools with `kubeletDiskType: Temporary` store images on another disk. The default directory exists there too, so
# the pod starts but has nothing to share (`skvaller doctor` reports it). Install a separate release for those pools with
#
#     containerd:
#       contentDir: /mnt/aks/containers/io.containerd.content.v1.content
#
# The path that `prefetch.provider: true` stands for does not work on nodes with Flatcar.
#
# Artifact Streaming (overlaybd) downloads layers by itself, so they bypass the mirror.
# https://github.com/Azure/AgentBaker/blob/dev/aks-node-controller/parser/templates/containerd_no_GPU.toml.gtpl

# The kubelet evicts pods at nodefs.available<10%; see its flag --eviction-hard on a node.
diskFreeMin: 12%
expectZones: true
