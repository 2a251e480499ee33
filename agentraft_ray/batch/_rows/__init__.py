"""The rules and operations that change one row of a batch."""
