# The values from which `python -m tests.k8s.render_manifests` renders skvaller.yaml.
secret:
  existingSecret: skvaller
