"""The local HTTP API, through which the commands, the live page and scripts inspect and control an agent."""
