"""The agent's settings, and how they are read from flags, environment variables and the TOML file."""
