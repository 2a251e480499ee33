"""The detection of voters that have different names, but are answered by one model."""

from typing import NamedTuple

from cachetools import LRUCache

from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import StepContext

_MAX_SAMPLES = 10_000


class _Served(NamedTuple):
    server: str | None
    model: str
    requested: str


class ServedVoters:
    """The models that have answered the voters of one step in this process."""

    def __init__(self) -> None:
        self._in_runs = LRUCache[tuple[str, str], _Served](_MAX_SAMPLES)
        self._latest: dict[str, _Served] = {}

    def check(self, ctx: StepContext, usage: ModelUsage) -> None:
        """Raise InvalidConfig if another voter of the stage has had the model of this sample."""
        voter = ctx.voter or ""
        own = _Served(usage.base_url, usage.model, usage.requested_model or usage.model)
        self._latest[voter] = own
        for stage in (stage for stage in ctx.voters if voter in stage):
            earlier = stage[: stage.index(voter)]
            for other in stage:
                # Another process may have drawn this run's sample. Only an earlier voter's latest
                # model counts then, so that the first voter always votes.
                latest = self._latest.get(other) if other in earlier else None
                served = self._in_runs.get((ctx.run_id, other), latest)
                # Voters that request the same model differ by their prompts, or are mere samples.
                if other != voter and served and served[:2] == own[:2] and served != own:
                    self._in_runs.pop((ctx.run_id, voter), None)
                    raise InvalidConfig(
                        f"The voters {other!r} and {voter!r} must be different models, but "
                        f"{own.model!r} has answered both. A local server may answer any name with "
                        "the model that it has loaded. Serve both models, or name one voter twice."
                    )
        self._in_runs[ctx.run_id, voter] = own
