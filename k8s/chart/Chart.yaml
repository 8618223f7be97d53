apiVersion: v2
name: skvaller
description: A peer-to-peer mirror for container images, with one agent on each node.
type: application
version: 0.17.0
appVersion: 0.17.0
kubeVersion: ">=1.22.0-0"
keywords: [oci, registry, mirror, containerd, p2p, cache]
annotations:
  artifacthub.io/category: integration-delivery
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "false"
