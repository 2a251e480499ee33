"""The handling of the HTTP requests through which steps call models.

`interception` meters, limits and records a request. Each `*_client` module of `_patches` connects
one HTTP library to it. See `ModelRecorder` for recording and replay.

Hooks in each SDK would miss the clients that frameworks bring along. Each retry of an SDK is a call
of its own. A framework's client keeps its retries, because disabling them needs private settings.
No request is changed to ask for usage, because compatible servers may reject that option.
"""

from agentraft_ray._providers.hooks.exchange import (
    ModelRecorder,
    ModelRequest,
    Send,
    WireData,
    current_recorder,
)

__all__ = ["ModelRecorder", "ModelRequest", "Send", "WireData", "current_recorder"]
