name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      # The clients of etcd come from Debian's packages.
      image: rust:1.100-bookworm
      # The tests of disks and networks mount file systems, and create namespaces and loop devices.
      options: --init --privileged --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          # The tests read the last release's programs from the history.
          fetch-depth: 0
      - run: apt-get update && apt-get install -y --no-install-recommends python3-venv
      # The tests with Kubernetes install it from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory '*'
      - run: .ci/run
