"""Verification by a hosted language model."""

from agentraft_ray.verifier.llm._verifier import DEFAULT_MODELS, Completion, LLMVerifier, detect

__all__ = ["DEFAULT_MODELS", "Completion", "LLMVerifier", "detect"]
