"""The HTTP/1.1 client that registries and peers are asked with: `messages`, `connection`, `response` and `pool`.

`mirror.upstream.client` adds proxies, redirects and the address guard. `mirror.p2p.peers.client` adds the peers'
deadlines.
"""
