"""Introspection and validation of user-defined types. This package stores nothing."""
