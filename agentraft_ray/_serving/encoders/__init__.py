"""Trained classifiers and heads, which can also run in this process."""
