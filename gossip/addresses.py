"""Writes a host and a port as URLs, seeds and messages need them."""


def host_port(host: str, port: object) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
