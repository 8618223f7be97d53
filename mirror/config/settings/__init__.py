"""What an operator can set, and how it is read: flags, environment variables, the TOML file."""
