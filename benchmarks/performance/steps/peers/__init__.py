"""The same chain of steps in other systems. These modules run in `.venv-peers`."""
