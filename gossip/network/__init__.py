"""The modules that do I/O: ZeroMQ sockets, name resolution, and the epoch and key files."""
