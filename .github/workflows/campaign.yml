name: Campaign

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # ci.yml has the reasons for this container. The nested Docker daemon needs a volume, and /mnt has the most space.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged --volume /dev:/dev --volume /mnt/docker:/var/lib/docker
    env:
      DOCKER_HOST: unix:///run/nested-docker.sock
      CARGO_INCREMENTAL: 0
      CARGO_PROFILE_DEV_DEBUG: false
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the releases from the history.
          fetch-depth: 0
      - run: apt-get update && apt-get install -y --no-install-recommends python3-venv
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory '*'
      - run: .ci/install
      - run: .ci/docker
      # With bash named, a pipe fails if one of its commands fails.
      - shell: bash
        run: cargo xtask campaign --minutes 120 | tee target/campaign.log
      - run: .ci/skips target/campaign.log
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: findings
          path: |
            target/campaign.log
            target/fuzz/*/crash-*
            target/fuzz/*/oom-*
            target/fuzz/*/timeout-*
