"""Verifiers with a self-hosted model, on a vLLM server or in this process.

AgentRaft starts the server as a child process and never imports vLLM.
"""

from typing import TYPE_CHECKING

from agentraft_ray._serving.settings import EngineOptions, Scaling
from agentraft_ray._util.exports import exports

if TYPE_CHECKING:
    from agentraft_ray.verifier.vllm._trained import TrainedVerifier
    from agentraft_ray.verifier.vllm._verifier import VLLMVerifier
else:
    __getattr__, __dir__ = exports(
        __name__,
        {
            "_trained": "TrainedVerifier",
            "_verifier": "VLLMVerifier",
        },
    )

__all__ = ["EngineOptions", "Scaling", "TrainedVerifier", "VLLMVerifier"]
