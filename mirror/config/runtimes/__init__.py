"""Configures containerd, Docker and podman to use the mirror, and restores their files afterwards.

`containerd`, `docker` and `podman` each have a `configure` and a `cleanup`. They write through `atomic_files`. The
other modules read or edit one kind of file, or talk to a running runtime.

Read `containerd.py` first.
"""
