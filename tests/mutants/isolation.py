"""Keeps broken code in a network namespace with only loopback, and in a temporary directory."""

import ctypes
import fcntl
import os
import resource
import socket
import struct
import sys
import tempfile

from tests.mutants import ROOT

MARK = "TESTS_MUTANTS_ISOLATED"
CLONE_NEWNET = 0x40000000
SIOCGIFFLAGS = 0x8913
SIOCSIFFLAGS = 0x8914
IFF_UP = 1
IFREQ = struct.Struct("16sH22x")
MEMORY_BYTES_MAX = 6 * 2**30
"""A broken loop can allocate without end."""


def enter_namespace():
    """Start this program again in a new network namespace. It ends if it cannot."""
    if MARK not in os.environ:
        user = [] if os.geteuid() == 0 else ["--map-root-user"]
        command = ["unshare", "--net", *user, sys.executable, "-m", "tests.mutants", *sys.argv[1:]]
        os.execvpe("unshare", command, {**os.environ, MARK: "1", "PYTHONHASHSEED": "0", "PYTHONPATH": str(ROOT)})
    _raise_only_loopback()


def confine(directory):
    """Give a forked child its own process group, ports and directory."""
    os.setpgid(0, 0)  # a new session would escape `nice`, because Linux shares the CPU among sessions first
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    _raise_only_loopback()
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    os.chdir(directory)
    os.environ["TMPDIR"] = directory
    tempfile.tempdir = directory
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(nowhere, descriptor)


def _raise_only_loopback():
    with socket.socket() as control:
        for _, name in socket.if_nameindex():
            _, flags = IFREQ.unpack(fcntl.ioctl(control, SIOCGIFFLAGS, IFREQ.pack(name.encode(), 0)))
            if name != "lo" and flags & IFF_UP:
                sys.exit(f"The interface {name} is up, so broken code could reach other hosts.")
        fcntl.ioctl(control, SIOCSIFFLAGS, IFREQ.pack(b"lo", IFF_UP))
