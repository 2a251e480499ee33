"""The ``agentraft verifier`` commands, which label outputs and measure or train verifiers.

Heavy packages are imported on first use.
"""
