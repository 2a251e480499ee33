"""Importable pipelines of generated graphs. The attribute `seed_7` is that of seed 7."""

import functools

from agentraft_ray import Pipeline
from tests.agents.langgraph.generated.trials import Trial, ask_on_cluster


def create_trial(seed, ask=ask_on_cluster):
    # Workers do not share a store that is in memory.
    return Trial(seed, ask, scenarios=("pass", "rejection", "blame"), without=("store",))


@functools.cache
def __getattr__(name):
    if not name.startswith("seed_"):
        raise AttributeError(name)
    trial = create_trial(int(name.removeprefix("seed_")))
    return Pipeline([trial.build_step(trial.checks)], name)
