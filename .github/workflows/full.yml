# The tests that ci.yml leaves out.
name: full

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container: # .ci/prepare-container has the reasons
      image: node:26-bookworm
      options: --privileged --init --volume /dev:/dev --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false, fetch-depth: 0} # the compatibility tests extract earlier releases
      - uses: mamba-org/setup-micromamba@v3
        with: {init-shell: none}
      - run: .ci/prepare-container firefox-esr ffmpeg fonts-ipafont-gothic
      - run: make programs test-full
