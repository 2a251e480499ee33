"""The speed of `VLLMVerifier` on a local server and in an actor, compared with plain vLLM."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from agentraft_ray import Pipeline, Step, Task, VerifyInput, wrap
from agentraft_ray._providers.connections import ProviderConnections, VerdictScope, in_verdict_scope
from agentraft_ray._serving.model_files import servable_path
from agentraft_ray._serving.settings import Engines
from agentraft_ray._serving.vllm.command import dtype_of
from agentraft_ray._serving.vllm.server import local_engines
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier import VLLMVerifier
from agentraft_ray.verifier._prompt import JudgeSources
from agentraft_ray.verifier.vllm._prompts import Prompter
from benchmarks.environments import ROOT
from benchmarks.verifiers.load import Load, load_of

__all__ = ["served_loads"]

_TEXTS = 512
_BARE_TIMEOUT_S = 1_200
_KV_BYTES = 256 * 1024**2
_BARE_ENVIRONMENT = {
    # A separate scheduler process would take one of the machine's two cores.
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
}
_CITIES = "Oslo Lima Accra Turin Osaka Quito Leeds Split".split()


def served_loads(model: str | None, in_flight: Sequence[int], seconds: float) -> Iterator[Load]:
    """Yield measurements of plain vLLM, then of a local server, then of an actor on a cluster.

    If `model` is None, the model is read from the environment.
    """
    verifier = VLLMVerifier(model, pass_threshold=0.0, kv_bytes=_KV_BYTES, eager=True)
    cases = [_case(number) for number in range(_TEXTS)]
    yield Load("the bare engine, offline", _TEXTS, _bare_per_s(verifier, cases), 0.0, 0.0)
    try:
        yield from asyncio.run(_in_process(verifier, cases, in_flight, seconds))
    finally:
        verifier.close()
    yield from _on_cluster(verifier, cases, in_flight, seconds)


def _case(number: int) -> VerifyInput:
    """Return a request to verify a record extracted from a message. Every fifth record is wrong."""
    count, city = 2 + number % 39, _CITIES[number % len(_CITIES)]
    payload = (
        f"Message: Ann wrote that the {count} lamps of last week must be sent to {city}."
        + " It is a present." * (number % 3)
    )
    record = json.dumps(
        {"who": "Ann", "item": "lamps", "count": count + (number % 5 == 0), "to": city}
    )
    return VerifyInput(
        Task("Turn the message into a record.", {"request": payload}),
        Step("record", str, "A record as JSON"),
        record,
    )


def _bare_per_s(verifier: VLLMVerifier, cases: Sequence[VerifyInput]) -> float:
    """Return the texts per second of `vllm.LLM.classify` when given all texts in one call."""
    (settings,) = verifier.engines()
    options = {
        "runner": "pooling",
        "convert": "classify",
        "max_model_len": settings.max_prompt_tokens,
        "seed": 0,
        "dtype": dtype_of(settings, servable_path(settings)),
        "enforce_eager": settings.eager,
        "kv_cache_memory_bytes": settings.kv_bytes,
        "disable_log_stats": True,
    }
    prompter = Prompter("classify", settings.max_prompt_tokens)
    questions = [next(prompter.questions(case.output, JudgeSources(case))) for case in cases]
    texts = [text for question in questions for text in question.texts]
    payload = {
        "model": str(servable_path(settings)),
        "texts": texts,
        "max_prompt_tokens": settings.max_prompt_tokens,
        "rounds": 2,
        "options": options,
    }
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.verifiers.bare_engine"],
        input=json.dumps(payload),
        capture_output=True,
        text=True,
        timeout=_BARE_TIMEOUT_S,
        cwd=ROOT,
        env={**_BARE_ENVIRONMENT, **os.environ},
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"the bare engine failed: {done.stderr[-2_000:]}")
    return float(json.loads(done.stdout.splitlines()[-1]))


async def _loads(
    way: str,
    verifier: VLLMVerifier,
    engines: Engines,
    cases: Sequence[VerifyInput],
    counts: Sequence[int],
    seconds: float,
) -> list[Load]:
    turn = itertools.cycle(cases)

    async def verdict() -> None:
        with in_verdict_scope(VerdictScope(ProviderConnections(engines=engines))):
            found = await verifier.verify(next(turn))
        if found.kind not in {VerdictKind.PASS, VerdictKind.REJECT}:
            raise RuntimeError(f"no verdict: {found.reasoning}")

    return [await load_of(way, verdict, count, seconds) for count in counts]


async def _in_process(
    verifier: VLLMVerifier, cases: Sequence[VerifyInput], counts: Sequence[int], seconds: float
) -> list[Load]:
    await verifier.start()
    return await _loads("a local server", verifier, local_engines(), cases, counts, seconds)


def _on_cluster(
    verifier: VLLMVerifier, cases: Sequence[VerifyInput], counts: Sequence[int], seconds: float
) -> list[Load]:
    from agentraft_ray.actors.fleet.member import FleetMember  # noqa: PLC0415 - only this part needs Ray
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415

    with tempfile.TemporaryDirectory(
        prefix="arb", dir="/tmp", ignore_cleanup_errors=True
    ) as directory:
        settings: dict[str, Any] = {
            "directory": Path(directory),
            "workers": 1,
            "num_cpus": 4,
            "engine_cpus": 2,
            "log_to_driver": False,
        }
        with Cluster.launch(**settings) as cluster:
            # Wrapping the pipeline starts the verifier's engine.
            wrap(Pipeline([Step("judged", str)]), verifier=verifier, cluster=cluster)
            engines = FleetMember(cluster.fleet._applications)
            return cluster._client.background.run(
                _loads("a Ray Serve replica", verifier, engines, cases, counts, seconds)
            )
