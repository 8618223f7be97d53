# OpenShift, whose nodes run CRI-O. The agents cannot read CRI-O's storage, so they keep their own copy of the images
# that pass through them (layoutBytesMax). Point CRI-O at one agent port for each registry:
#
#     apiVersion: config.openshift.io/v1
#     kind: ImageTagMirrorSet
#     metadata: {name: skvaller}
#     spec:
#       imageTagMirrors:
#         - {source: docker.io, mirrors: ["127.0.0.1:996"]}
#
# Add an ImageDigestMirrorSet with the same list as imageDigestMirrors. The port uses plain HTTP, so also add
# 127.0.0.1:996 to spec.registrySources.insecureRegistries of the Image object named `cluster`. OpenShift applies this
# to one node after another. CRI-O falls back to the registry when no agent answers.
#
# The agent serves port 29996 also at 996, which no ordinary user can take while the agent is down. Existing entries with
# ports 29996 and 29990 keep working, but change them.
#
# With push.enabled, the chart creates both sets for skvaller.internal and push.registries, with NeverContactSource. Add
# 127.0.0.1:990 to the insecure registries too. OpenShift may drain each node when these sets change. Do not list a
# registry in push.registries from which OpenShift pulls its own images, such as quay.io.
#
# OpenShift's firewall rules close the default ports between nodes and open 9000-9999. Its own services do not use the
# four ports below (https://github.com/openshift/enhancements/blob/master/dev-guide/host-port-registry.md).
#
# These values come from OpenShift's documentation and have not been run there.
# https://docs.redhat.com/en/documentation/openshift_container_platform/4.18/html/images/image-configuration
hosts:
  enabled: false
containerd:
  enabled: false
ports:
  peer: 9991
  publish: 9992
  router: 9993
  metrics: 9994
push:
  mirrorSets: true
lowPorts: true
registryPorts: [docker.io=29996]
securityContextConstraints: privileged
seLinuxOptions:
  type: spc_t

# OpenShift keeps the kubelet's default, which evicts pods at imagefs.available<15%.
diskFreeMin: auto
