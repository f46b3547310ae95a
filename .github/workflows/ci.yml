# All checks, and all tests except those of `make test-full`.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # for release.yml

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: # .ci/prepare-container has the reasons
      image: node:26-bookworm
      options: --privileged --init --volume /dev:/dev --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false, fetch-depth: 0} # the compatibility tests extract earlier releases
      - uses: mamba-org/setup-micromamba@v3
        with: {init-shell: none}
      - run: .ci/prepare-container
      - run: .ci/run
