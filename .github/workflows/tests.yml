name: Tests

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
  tests:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install the locked packages
        run: |
          python -m venv .venv
          . .venv/bin/activate
          pip install uv
          uv pip install --require-hashes -r requirements/lock.txt
          echo "$PWD/.venv/bin" >> "$GITHUB_PATH"
      - name: Install gossipsim
        run: uv pip install --no-deps -e .
      - name: Check style and types
        if: matrix.python == '3.11' # the version that ruff and mypy target
        run: |
          ruff check .
          ruff format --check .
          mypy gossipsim
      - name: Run the fast tests
        run: pytest -n auto --dist worksteal
