"""The training of verifiers.

Heavy packages are imported on first use.
"""
