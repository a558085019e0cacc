name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      # The tests run as root on Debian, where they create namespaces and start Docker engines.
      image: debian:12
      options: --privileged --init
      # Docker cannot store its layers on the container's overlay file system.
      volumes: [/tmp, /var/tmp, /var/lib/docker]
    steps:
      - name: Install the prerequisites
        run: |
          apt-get update
          apt-get install --yes python3 git make ca-certificates
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v5
        with:
          # The tests read earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # The builds of actions/setup-python require Ubuntu's libraries.
      - name: Install Python and Node.js
        run: |
          micromamba create --yes --prefix /opt/tools --channel conda-forge "python=$(cat .python-version)" nodejs=26
          echo /opt/tools/bin >>"$GITHUB_PATH"
      - run: .ci/run

  # These runners cannot run a Linux cluster, so they only check what needs none.
  client:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
        python: ["3.11", "3.15"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v6
      - name: Install the client from the clone
        run: uv tool install --python ${{ matrix.python }} --constraints constraints.txt .
      - name: Run the installed command
        run: '"$(uv tool dir --bin)/skep" --help'
      - name: Run the checks that need no cluster
        run: |
          bin=bin
          [[ $RUNNER_OS != Windows ]] || bin=Scripts
          "$(uv tool dir)/skep/$bin/python" tests/platforms/offline.py --verbose
