"""Downloads and converts the public data behind the figures of the README."""
