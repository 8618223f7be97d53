"""The HTTP/1.1 client for requests to registries and peers. Read `response.py` first.

`mirror.upstream.client` adds proxies, redirects and the address guard. `mirror.p2p.peers.client` adds the deadlines for
peers.
"""
