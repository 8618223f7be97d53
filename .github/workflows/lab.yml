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
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run the code of earlier releases
      # The runner's user owns the checkout, so git refuses it to the container's root. Tests may change HOME.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@7a3fe6cf4cb3a834922a1244abfce67bcef6a0c5 # v6.2.0
        with:
          go-version: stable
          cache: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: bash .ci/enable-cgroups
      - run: bash .ci/install "$PACKAGES"
      - run: python3 -m venv .venv && .venv/bin/pip install tox
      - run: .venv/bin/tox -e "$ENVIRONMENTS"
