"""Adapters that run an agent as a whole, without recording its calls."""
