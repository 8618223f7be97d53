"""The agent's settings, and how they are read from flags, environment variables and the TOML file.

Read `settings.py` first, and then `registry_table.py` for the settings of single registries.
"""
