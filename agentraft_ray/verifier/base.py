"""The interface of a verifier, under the name that the first SDK uses."""

from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier._base import Spending, Verifier, VerifyInput

__all__ = ["Spending", "VerificationResult", "Verifier", "VerifyInput"]
