# RKE2, whose containerd lives in /var/lib/rancher/rke2. If you use another data-dir, change the paths here too.
#
# Turn off RKE2's own mirror (embedded-registry): both would answer for the same registries.
#
# On hosts that enforce SELinux, add seLinuxOptions: {type: spc_t}.
# https://docs.rke2.io/reference/cli_tools https://docs.rke2.io/install/private_registry
containerd:
  socket: /run/k3s/containerd/containerd.sock
  contentDir: /var/lib/rancher/rke2/agent/containerd/io.containerd.content.v1.content
hosts:
  certsDir: /var/lib/rancher/rke2/agent/etc/containerd/certs.d
  intervalSeconds: 60

# The kubelet has the thresholds of K3s, and evicts pods when less than 5% is free.
diskFreeMin: 7%
