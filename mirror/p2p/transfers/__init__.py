"""The blobs that this node is downloading. Each is downloaded once, and shared with all clients and peers that request
it.

Read `single_flight.py` first, and then `transfer.py`.
"""
