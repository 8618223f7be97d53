# The agent's image. Build it from the root of the repository:
#
#     docker build --file k8s/Dockerfile --tag registry.example.com/skvaller:0.8.0 .
#
# or with buildah: k8s/build-image registry.example.com/skvaller:0.8.0. This file works for every platform, because the
# base is pinned by the digest of a multi-platform index.
# The agent runs as root, which owns containerd's socket and content. It needs no capabilities, and writes only to the
# directories that the chart mounts.
ARG BASE=docker.io/library/python:3.13-slim@sha256:70729b46c69b4f1e97c4822c1af3df53a1476cf5ddc6c087c0c10bc3a5678c2f

FROM ${BASE} AS build
WORKDIR /source
COPY k8s/requirements.txt k8s/requirements-build.txt ./
RUN python3 -m venv /opt/build \
    && /opt/build/bin/pip install --no-cache-dir --require-hashes --requirement requirements-build.txt \
    && python3 -m venv /opt/skvaller \
    && /opt/skvaller/bin/pip install --no-cache-dir --require-hashes --requirement requirements.txt
COPY pyproject.toml README.md LICENSE ./
COPY gossip gossip
COPY mirror mirror
# All locked packages are installed by now. --no-index keeps pip from adding others.
RUN /opt/build/bin/pip wheel --no-index --no-deps --no-build-isolation --wheel-dir dist . \
    && /opt/skvaller/bin/pip install --no-index --no-deps dist/*.whl \
    && /opt/skvaller/bin/pip uninstall --yes pip

FROM ${BASE}
COPY --from=build /opt/skvaller /opt/skvaller
# The base has no bytecode and the agent cannot write any, so each start would compile for a second of CPU. Copying
# changes the files' timestamps, so the bytecode must not depend on them.
RUN python3 -m compileall -q -f --invalidation-mode unchecked-hash /opt/skvaller \
    "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
ENV PATH=/opt/skvaller/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
ENTRYPOINT ["skvaller"]
CMD ["--help"]
