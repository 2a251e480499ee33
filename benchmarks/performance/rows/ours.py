"""The job as a durable batch."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from agentraft_ray import Pipeline, Step, StepContext, Task, Vote, llm, wrap
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.verifier import DEFAULT_MODELS
from benchmarks.performance.rows.job import LONG_TEXT, PROMPT, TEXT, Address, is_copied
from benchmarks.performance.rows.probe import System

_VOTE = Vote(voters=[["openai:a", "openai:b", "openai:c"]])
single = Pipeline(
    [Step("extract", llm(PROMPT, output=Address, model="openai:a"), verifier=is_copied)]
)
voted = Pipeline([Step("extract", llm(PROMPT, output=Address), vote=_VOTE, verifier=is_copied)])
# The prompts of this model are searched for text to cache.
cached = Pipeline(
    [Step("extract", llm(PROMPT, output=Address, model=f"openai:{DEFAULT_MODELS['openai']}"))]
)
_PARTS = range(10)


async def _part(ctx: StepContext, number: int) -> Address:
    # Release 0.4 also accepts this form of the call, which `--against` needs.
    address: Address = await ctx.run(
        single, Task("Extract", {"text": f"{number} {ctx.task.inputs['text']}"})
    )
    return address


async def _loop(ctx: StepContext) -> Address:
    return [await _part(ctx, number) for number in _PARTS][-1]


async def _fan_out(ctx: StepContext) -> Address:
    return (await asyncio.gather(*(_part(ctx, number) for number in _PARTS)))[-1]


@contextmanager
def _system(
    pipeline: Pipeline, in_flight: int, *, on_ray: bool, text: str = TEXT
) -> Iterator[System]:
    def run(source: str, target: str) -> None:
        batch = coordinator.batch(
            source,
            name=Path(source).stem,
            goal="Extract",
            id_column="id",
            max_concurrency=in_flight,
        )
        batch.run()
        batch.export(target)

    directory, roles = Path("store").resolve(), dict[str, list[int]]()
    with ExitStack() as stack:
        if on_ray:
            from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - Ray takes memory

            cluster = stack.enter_context(Cluster.launch(directory=directory))
            coordinator = wrap(pipeline, cluster=cluster)
            for name, stats in cluster.stats().items():
                roles.setdefault(name.split("/")[1], []).append(int(stats["pid"]))
        else:
            store = RedisCheckpointStore.embedded(directory)
            coordinator = wrap(pipeline, store=store)
            stack.callback(lambda: coordinator.connection.block_on(store.close()))
        coordinator.run_sync(Task("Start the store", {"text": "Bremen"}))
        server = EmbeddedServer(directory).pid
        assert server is not None
        yield System(run, {**roles, "store": [server]}, text)


one_model = partial(_system, single, on_ray=False)
three_voters = partial(_system, voted, on_ray=False)
on_ray = partial(_system, single, on_ray=True)
long_input = partial(_system, cached, on_ray=False, text=LONG_TEXT)
ten_steps = partial(_system, Pipeline.repeat(single.block, len(_PARTS)), on_ray=False)
loop = partial(_system, Pipeline([_loop]), on_ray=False)
fan_out = partial(_system, Pipeline([_fan_out]), on_ray=False)
