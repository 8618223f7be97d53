"""Runs hundreds of real agents, or links of 10 Gbit/s, on a small machine, by running everything in slow motion.

    python -m tests.benchmark.slow_motion --nodes 100 direct rollout
    python -m tests.benchmark.slow_motion --nodes 200 --zones 3 rollout kill
    python -m tests.benchmark.slow_motion --check

The agents' clocks, links and CPU quotas are slowed by one common *factor*, so each agent in effect has a core of its
own. The method is called time dilation (Gupta et al., "DieCast", 2008). All printed times are on the slowed clock. The
baseline is the scene `direct`, or a run with `--commit`.

The agents are unmodified, have default settings, and read a containerd content directory. They use TLS with the
registry, each other and the runtime. The benchmark does not model:

- containerd and its gRPC API. A stand-in makes containerd's requests and files, but neither hashes nor unpacks.
- Latency between nodes, the speed of disks, and the time that an agent needs for its imports.
- The kernel's TCP timers, which cannot be slowed. A lost packet therefore costs too little.
- Separate CPU caches. The agents evict each other's data, so they use more CPU than on separate machines.
- Pods that compete with an agent for CPU (see `tests.benchmark.never_slower`).

It needs root, gcc, tc, the `cpu` and `cpuacct` controllers of cgroup v1, and about 45 MB for each agent. All traffic
stays in new network namespaces.
"""
