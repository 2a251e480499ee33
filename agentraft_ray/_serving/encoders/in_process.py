"""An engine that runs a trained encoder in a thread of this process."""

import asyncio
import functools
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, cast

from agentraft_ray._providers.connections import loop_connections
from agentraft_ray._serving.model_files import servable_path
from agentraft_ray._serving.served_model import ServedModel
from agentraft_ray._serving.settings import EngineSettings, Input, Scores
from agentraft_ray._util.batching import Batcher
from agentraft_ray._util.extras import describe_missing, require_extra
from agentraft_ray.taxonomy import FaultKind, VerifierFault

if TYPE_CHECKING:
    from agentraft_ray._serving.encoders.encoder import Encoder


_MAX_LOADED_MODELS = 8
# A batch cannot be interrupted, and a long input takes seconds, so fewer of those share a batch.
_SHORT_INPUT_TOKENS = 128

# PyTorch uses all cores for one batch, so further threads would only compete with this one.
_thread = ThreadPoolExecutor(1, "agentraft-encoder")


class InProcessModel(ServedModel):
    """A trained encoder that needs no server."""

    source = "trained"

    def engines(self) -> tuple[EngineSettings, ...]:
        return ()

    def missing(self, user: str) -> str:
        return describe_missing(user, "encoder")

    async def _send(self, inputs: Sequence[Input], timeout_s: float) -> Scores | VerifierFault:
        try:
            async with asyncio.timeout(timeout_s):
                return await _score(self.settings, cast("Sequence[list[int]]", inputs))
        except TimeoutError:
            message = f"the model was still loading or busy after {timeout_s:.3g} s"
            return VerifierFault(FaultKind.TIMEOUT, message, self.name)


async def _score(settings: EngineSettings, inputs: Sequence[list[int]]) -> Scores:
    """Score token ids, in one batch with those of concurrent verdicts.

    Raises:
        InvalidConfig: The model's files cannot be read, or have changed.
        MissingExtra: PyTorch or transformers is not installed.
    """

    async def create() -> _Queue:
        return _Queue(functools.partial(_send, settings), _weigh)

    queue = await loop_connections().client(("encoder", settings), create)
    assert isinstance(queue, _Queue)
    results = await queue.map(inputs)
    return Scores([row for row, _ in results], sum(map(len, inputs)), engine=results[0][1])


def _weigh(tokens: list[int]) -> float:
    return max(1, len(tokens) / _SHORT_INPUT_TOKENS)


class _Queue(Batcher[list[int], tuple[list[float], str]]):
    """The waiting inputs of one model on one event loop."""

    async def close(self) -> None:
        """Do nothing, because the model belongs to the process."""


async def _send(settings: EngineSettings, inputs: list[list[int]]) -> list[tuple[list[float], str]]:
    def run() -> list[tuple[list[float], str]]:
        encoder = _load(settings)
        return [(row, encoder.description) for row in encoder.outputs(inputs)]

    return await asyncio.get_running_loop().run_in_executor(_thread, run)


@functools.lru_cache(maxsize=_MAX_LOADED_MODELS)
def _load(settings: EngineSettings) -> Encoder:
    require_extra("TrainedVerifier", "encoder")
    from agentraft_ray._serving.encoders.encoder import Encoder  # noqa: PLC0415 - it imports PyTorch

    return Encoder(servable_path(settings), settings.mode, "cpu")
