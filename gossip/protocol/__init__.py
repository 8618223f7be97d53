"""The protocol: decides which messages to send, and when. It does no I/O, and takes time and randomness as
arguments.
"""
