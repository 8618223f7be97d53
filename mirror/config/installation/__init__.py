"""The files that `skvaller install` writes to run an agent as a systemd service, and that `skvaller uninstall` removes.

`record` tracks which files were installed. `detection` finds the runtimes and the settings that follow from them, and
`host` finds the program and systemd. `settings_text`, `units`, `proxy` and `daemon_json` write one kind of file each.
`service_files` finds the files that the service cannot read. The commands are in `mirror.commands.install`.
"""
