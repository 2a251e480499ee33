"""An agent repairs, tests and documents a small project. Run `python -m examples.coding`."""
