"""Ages real agents, and measures whether an old agent costs more than a new one."""
