"""A listening port: request limits, zero-copy sending, and a watchdog for the event loop."""
