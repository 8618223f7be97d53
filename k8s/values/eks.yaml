# Amazon EKS on Amazon Linux 2023. The default paths fit, and config_path is set.
#
# containerd discards layers after unpacking them (discard_unpacked_layers = true), which would leave nothing to share.
# pinBytesMax keeps the newest layers.
#
# Alternatively, set discard_unpacked_layers = false in a NodeConfig for nodeadm and set pinBytesMax to "0". containerd
# 2.1 and later then pull with the transfer service, which treats the two directories of config_path as one path. The
# chart creates that path.
# https://github.com/awslabs/amazon-eks-ami/blob/main/nodeadm/internal/containerd/config.template.toml
# https://github.com/containerd/containerd/issues/12415
#
# Keep nodeadm's feature gate FastImagePull off. It switches to the SOCI snapshotter, whose parallel pull mode (as of
# 0.16.1) downloads every layer from the registry, even if its own settings name a mirror.
containerd:
  pinBytesMax: 25%

# The kubelet evicts pods at nodefs.available<10%. Stay above any earlier threshold, such as Karpenter's evictionSoft.
# https://github.com/awslabs/amazon-eks-ami/blob/main/nodeadm/internal/kubelet/config.go
diskFreeMin: 12%
expectZones: true
