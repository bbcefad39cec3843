# The hooks run the tools of the project's environment, so activate it before you commit.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ruff check --fix --force-exclude
        language: system
        types_or: [python, jupyter]
      - id: ruff-format
        name: ruff format
        entry: ruff format --force-exclude
        language: system
        types_or: [python, jupyter]
      - id: import-linter
        name: import layers
        entry: lint-imports --no-cache
        language: system
        files: ^(gossipsim/.*\.py|pyproject\.toml)$
        pass_filenames: false
      - id: mypy
        name: mypy
        entry: mypy gossipsim
        language: system
        files: ^(gossipsim/.*\.py|pyproject\.toml)$
        pass_filenames: false
