# Bottlerocket 1.56 or later. /etc is read-only and mirrors are a setting of the operating system, so the chart does not
# write hosts.toml files. List the agent in the nodes' user data:
#
#     [[settings.container-registry.mirrors]]
#     registry = "*"
#     endpoint = ["http://127.0.0.1:990"]
#
# Such an entry cannot name the agent's certificate, so it uses a port that no ordinary user can take while the agent is
# down. An existing entry with port 29990 keeps working, but change it.
#
# "*" does not cover a registry that has an entry in settings.container-registry.credentials (except docker.io). Add a
# mirror entry with the name of each such registry.
#
# The entry always falls back, which pushed names must not. So with push.enabled, also send skvaller.internal and the
# names in push.registries to loopback, where the fallback is refused. For docker.io, list registry-1.docker.io. Behind a
# proxy, add the same names to settings.network.no-proxy.
#
#     [settings.network]
#     hosts = [["127.0.0.1", ["skvaller.internal"]]]
#
# The agent reads the hosts.toml files that Bottlerocket writes, so that it uses your other mirrors too. SELinux hides
# /etc/containerd from ordinary containers, so the pods run as control_t.
#
# containerd keeps its layers here, so nothing has to be pinned.
#
# These values come from Bottlerocket's sources and have not been run there.
# https://bottlerocket.dev/en/os/latest/api/settings/container-registry/
# https://bottlerocket.dev/en/os/latest/api/settings/network/
# https://github.com/bottlerocket-os/bottlerocket/blob/develop/SECURITY_GUIDANCE.md
lowPorts: true
hosts:
  enabled: false
  certsDir: /etc/containerd/certs.d
seLinuxOptions:
  type: control_t
containerd:
  pinBytesMax: "0"

# Without settings.kubernetes.eviction-hard, the kubelet evicts pods at its default, imagefs.available<15%.
diskFreeMin: auto
expectZones: true
