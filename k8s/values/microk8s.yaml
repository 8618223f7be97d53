# MicroK8s, as the classic snap. config_path is set, and containerd keeps its layers.
#
# Each refresh of the snap copies the hosts.toml files to a new directory, and points the link `current` at it. The pods
# mount the parent of that link, so that they follow it. That directory also holds the cluster's keys and credentials. To
# mount only the hosts.toml files, set hosts.mountDir to "", and restart the DaemonSet after each refresh.
#
# These values come from the sources of MicroK8s and have not been run there.
# https://github.com/canonical/microk8s/tree/master/microk8s-resources/default-args
containerd:
  socket: /var/snap/microk8s/common/run/containerd.sock
  contentDir: /var/snap/microk8s/common/var/lib/containerd/io.containerd.content.v1.content
hosts:
  certsDir: /var/snap/microk8s/current/args/certs.d
  mountDir: /var/snap/microk8s

# The kubelet evicts pods when less than 1Gi is free.
diskFreeMin: 3Gi
