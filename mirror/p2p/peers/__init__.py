"""Downloads from other nodes and uploads to them: ranking, health, connections, authentication, slots, quarantine."""
