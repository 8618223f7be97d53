"""What the HTTP/1.1 clients for registries and for peers share: the message format and the pool of idle connections.

The clients differ in how they read a body. A registry's goes through Python (`mirror.upstream.connection`). A peer's
stays in the socket, so that the kernel can move it (`mirror.peers.connection`).
"""
