# k0s, whose containerd lives in /var/lib/k0s. If you use another --data-dir, change contentDir too.
#
# k0s does not set config_path. Write this to /etc/k0s/containerd.d/cri-registry.toml on each node, and k0s reloads
# containerd. If your nodes have a config_path already, set hosts.certsDir to it instead.
#
#     version = 3
#     [plugins."io.containerd.cri.v1.images".registry]
#       config_path = "/etc/k0s/containerd.d/certs.d"
#
# Before k0s 1.36, write version = 2 and [plugins."io.containerd.grpc.v1.cri".registry].
#
# These values come from the sources of k0s and have not been run there.
# https://github.com/k0sproject/k0s/blob/main/docs/runtime.md
containerd:
  socket: /run/k0s/containerd.sock
  contentDir: /var/lib/k0s/containerd/io.containerd.content.v1.content
hosts:
  certsDir: /etc/k0s/containerd.d/certs.d

# k0s keeps the kubelet's default, which evicts pods at imagefs.available<15%.
diskFreeMin: auto
