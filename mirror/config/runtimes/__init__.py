"""The configuration of containerd, Docker and podman: pointed at the agent, and restored."""
