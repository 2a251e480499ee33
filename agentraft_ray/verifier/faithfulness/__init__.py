"""Verification that each sentence of an output is supported by its sources."""

from agentraft_ray.verifier.faithfulness._verifier import FaithfulnessVerifier

__all__ = ["FaithfulnessVerifier"]
