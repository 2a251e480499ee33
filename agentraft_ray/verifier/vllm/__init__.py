"""Models of your own as verifiers: `VLLMVerifier`, and the engines that score texts for it.

vLLM itself runs in a separate process (`host`); nothing here imports it before that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentraft_ray._exports import exports

if TYPE_CHECKING:
    from agentraft_ray.verifier.vllm._verifier import VLLMVerifier
else:
    __getattr__, __dir__ = exports(__name__, {"_verifier": "VLLMVerifier"})

__all__ = ["VLLMVerifier"]
