"""Chaos tests that kill and pause the processes of a local cluster under load.

No committed work may be lost or repeated.
"""
