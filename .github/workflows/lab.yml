# Runs tox environments on real parts. The tests create network namespaces and run containerd, with Debian's packages.
name: lab
on:
  workflow_call:
    inputs:
      environments:
        type: string
        required: true
      packages:
        description: Debian packages beyond those of .ci/install
        type: string
        default: ""
      runner:
        type: string
        default: ubuntu-24.04

permissions:
  contents: read

jobs:
  tox:
    name: ${{ inputs.environments }}
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 90
    container:
      image: docker.io/library/python:3.14-bookworm
      options: --privileged --init # without an init process, orphans stay as zombies
      volumes: # containerd and buildah cannot put their overlays on the container's own
        - /tmp
        - /var/lib/containers
    env:
      ENVIRONMENTS: ${{ inputs.environments }}
      PACKAGES: ${{ inputs.packages }}
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git nodejs
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run the code of earlier releases
      # The runner's user owns the checkout, so git refuses it to the container's root. Tests may change HOME.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@d8cbb8045d7f43706b9177cceb36c1f91a6644d5 # v7.1.0
        with:
          go-version: stable
          cache: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
      - run: bash .ci/enable-cgroups
      - run: bash .ci/install "$PACKAGES"
      - run: python3 -m venv .venv && .venv/bin/pip install tox
      - run: .venv/bin/tox -e "$ENVIRONMENTS"
