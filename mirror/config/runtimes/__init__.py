"""Configures containerd, Docker and podman to use the mirror, and restores their files afterwards."""
