"""The agent's settings, and the configuration files of the container runtimes.

`settings` declares and reads what an operator can set, and `reload` applies changes while the agent runs. `runtimes`
configures containerd, Docker and podman to use the mirror, and restores their files. `installation` sets the agent up
as a systemd service on a plain machine.

Read `settings/settings.py` first.
"""
