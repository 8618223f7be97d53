"""Job agents."""
