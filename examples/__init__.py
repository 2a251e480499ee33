"""Example programs. Run each with `python -m examples.<name>`."""
