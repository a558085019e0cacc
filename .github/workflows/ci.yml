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
      - run: .ci/run
