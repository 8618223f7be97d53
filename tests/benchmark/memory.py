"""What an idle agent's memory is for: each part is loaded on top of those before it, as `skvaller serve` loads it.

    python -m tests.benchmark.memory

Pages of files are those of Python and of libraries, which the kernel can share and take back.
"""

from importlib import import_module
from pathlib import Path

from mirror.commands.loading import defer_libraries

PARTS = {
    "Python, asyncio, uvloop": ["asyncio", "uvloop"],
    "ZeroMQ": ["zmq"],
    "Starlette, uvicorn, metrics": ["starlette.applications", "uvicorn.server", "prometheus_client.metrics"],
    "gRPC, protobuf": ["grpc.aio", "google.protobuf.descriptor_pool"],
    "Skvaller": ["mirror.commands.serve", "mirror.app", "mirror.stores.containerd"],
}


def resident_mb():
    """All of it, and the pages of files."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return [int(status[name].split()[0]) * 1024 / 1e6 for name in ("VmRSS", "RssFile")]


def main():
    defer_libraries()
    before = [0.0, 0.0]
    for part, modules in PARTS.items():
        for module in modules:
            import_module(module)
        now = resident_mb()
        print(f"{part:32}{now[0] - before[0]:5.1f} MB, of files {now[1] - before[1]:5.1f}")
        before = now


if __name__ == "__main__":
    main()
