# The static checks of scripts/test, with the tools of .venv: `pre-commit install` runs them before each commit.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/python -m ruff check
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/python -m ruff format
        language: system
        types: [python]
      - id: codespell
        name: codespell
        entry: .venv/bin/codespell
        language: system
        types: [text]
      - id: mypy
        name: mypy
        entry: .venv/bin/python -m mypy --strict
        language: system
        types: [python]
        pass_filenames: false
