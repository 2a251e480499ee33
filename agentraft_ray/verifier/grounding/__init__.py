"""Verification that the numbers, names and quotations of an output occur in its sources."""

from typing import TYPE_CHECKING

from agentraft_ray._util.exports import exports

if TYPE_CHECKING:
    from agentraft_ray.verifier.grounding._verifier import GroundingVerifier
else:
    __getattr__, __dir__ = exports(__name__, {"_verifier": "GroundingVerifier"})

__all__ = [
    "GroundingVerifier",
]
