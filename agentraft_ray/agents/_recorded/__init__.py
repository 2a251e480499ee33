"""Trace and replay at the level of the providers' SDKs; see `recorded`."""
