"""An agent as a service of a plain machine: the files that `skvaller install` writes and `skvaller uninstall` removes.

`record` knows which files are ours. `detection` finds the runtimes and the settings that follow from them, and `host`
finds the program and systemd. `settings_text`, `units` and `daemon_json` write one kind of file each. The commands
themselves are in `mirror.commands.install`.
"""
