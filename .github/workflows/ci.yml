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
  make:
    name: make ${{ matrix.target }} (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", target: lint types docs }
          - { python: "3.11", target: test, conda: seaweedfs, apt: redis-server }
          - { python: "3.14", target: test-core }
          - { python: "3.11", target: drills, conda: seaweedfs }
          - { python: "3.11", target: test-agents, conda: temporalio-cli }
          - { python: "3.11", target: test-kubernetes }
          - { python: "3.11", target: sim SEEDS=1000 }
          - { python: "3.11", target: chaos ARGS=--quick }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: astral-sh/setup-uv@v6
      - uses: mamba-org/setup-micromamba@v2
      - name: Install servers from Ubuntu
        if: matrix.apt
        run: sudo apt-get update && sudo apt-get install --yes ${{ matrix.apt }}
      - name: Install servers from conda-forge
        if: matrix.conda
        run: |
          micromamba create --yes --channel conda-forge --prefix "$RUNNER_TEMP/servers" ${{ matrix.conda }}
          echo "$RUNNER_TEMP/servers/bin" >> "$GITHUB_PATH"
      - run: make ${{ matrix.target }}
