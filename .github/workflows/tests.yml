name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1" # Mondays
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }} # a push does not cancel the release tests
  cancel-in-progress: true

jobs:
  tests:
    name: All fast and slow tests
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm # .ci/run installs packages of Debian
      options: --privileged --shm-size=12g # tests make network namespaces, and keep their files in memory
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # .ci/installed clones it
      - name: Run all checks
        run: git config --global --add safe.directory '*' && .ci/run

  quick:
    name: The locked packages on Python 3.15
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install the locked packages
        run: |
          python -m venv .venv
          . .venv/bin/activate
          pip install uv
          uv pip install --require-hashes -r requirements/lock.txt
          uv pip install --no-deps -e .
      - name: Install LaTeX
        run: sudo apt-get update -qq && sudo apt-get install -y -qq --no-install-recommends texlive-latex-recommended
      - name: Check style, types, the fast tests and the main job
        run: .ci/quick

  release:
    name: The tests before a release
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --privileged --shm-size=12g
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Run the tests
        run: git config --global --add safe.directory '*' && .ci/run release

  newest:
    name: The newest packages
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install what users get outside the checkout, without the lock and its date
        run: |
          python -m venv .venv
          . .venv/bin/activate
          pip install uv
          uv pip install --no-config --compile-bytecode -e . --group dev
          echo "$PWD/.venv/bin" >> "$GITHUB_PATH"
      - name: Run the fast tests
        run: pytest -n auto --dist worksteal
      - name: Run the quickstart under torchrun
        run: torchrun --standalone --nproc_per_node=2 -m gossipsim.runner --config quickstart

  macos:
    name: The README on macOS
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install gossipsim
        run: |
          python3 -m venv .venv && . .venv/bin/activate && pip install uv && uv pip install -e .
          echo "$PWD/.venv/bin" >> "$GITHUB_PATH"
      - name: Run the quickstart
        run: gossipsim run quickstart
      - name: Run the Python examples
        run: python -m tests.macos tests.macos.calls
      - name: Run the quickstart under torchrun
        run: torchrun --standalone --local-addr=127.0.0.1 --nproc_per_node=2 -m gossipsim.runner --config quickstart --new
