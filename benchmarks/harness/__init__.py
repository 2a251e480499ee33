"""The code that all benchmarks share.

`probes`, `processes` and `rounds` also run in the peers' environment and with older versions of
AgentRaft, so they import only msgspec and the standard library.
"""
