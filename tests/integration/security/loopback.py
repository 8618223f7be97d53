"""The text of a program that prints every packet on the loopback interface."""

RECORDER = """
import socket, sys
link = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3))
link.bind(("lo", 3))
print("listening", flush=True)
while True:
    print(link.recv(1 << 20), flush=True)
"""
