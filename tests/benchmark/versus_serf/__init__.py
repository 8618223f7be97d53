"""Compares `gossip` with Serf, on the same machines, at the same time and under the same faults.

    python -m tests.benchmark.versus_serf --serf BINARY [--members 12] [SCENE...]

Each machine is a network namespace that runs one member of each side. Both sides encrypt, and use their default
timeouts. An event's time is when the member's line of output arrives. The benchmark needs root, iproute2 and nftables,
and takes about twelve minutes.
"""
