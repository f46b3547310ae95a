# The client's contract tests on real Windows and macOS, with the wheel and a cluster in the process of pytest.
name: clients

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # for release.yml

permissions:
  contents: read

jobs:
  client:
    strategy:
      fail-fast: false
      matrix:
        os: [windows-2025, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    steps:
      - name: Install make, and have Git keep line endings and symbolic links
        if: runner.os == 'Windows'
        run: |
          command -v make || choco install make --yes --no-progress
          git config --global core.autocrlf false
          git config --global core.symlinks true
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test-client PYTHON=python
