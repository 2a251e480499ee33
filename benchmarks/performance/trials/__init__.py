"""The cost of fault trials, and an evaluation of a million of them."""
