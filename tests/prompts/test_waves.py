"""Generated pipelines of prompts, with generated faults, in waves and row by row.

The second host also sends each request through the SDK. Set WAVES to a range such as 100:400 to run
other seeds.
"""

import json
import os
import random
import re
from collections import Counter
from dataclasses import dataclass, fields, is_dataclass

import msgspec
import pytest

from agentraft_ray import Budget, LLMVerifier, Pipeline, RateLimit, Step, Task, Vote, llm, wrap
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.worker import running_step
from agentraft_ray._core.worker.wave_call import WaveCall
from agentraft_ray._providers import sdk_client
from agentraft_ray.testing.model_server import PASS, Reply

SEEDS = range(*map(int, os.environ.get("WAVES", "0:8").split(":")))
ROWS = [{"id": number, "text": f"row-{number}"} for number in range(12)]
MODELS = {"openai": "openai:gpt-4o", "anthropic": "anthropic:claude-haiku-4-5"}
RIGHT = Reply(text='{"city": "Bremen"}')
FAULTS = {
    "wrong": Reply(text='{"city": "Atlantis"}'),
    "not JSON": Reply(text="It is Bremen."),
    "wrong type": Reply(text='{"town": 7}'),
    "escapes": Reply(text='{"city": "Br\\\\u00e9men"}'),
    "thinks aloud": Reply(text='<think>Hm.</think>{"city": "Bremen"}'),
    "refusal": Reply(refusal="I cannot help.", stop="refusal"),
    "garbage": Reply(body=b"<html>"),
    "too long": Reply(status=400, code="context_length_exceeded", message="prompt is too long"),
    "slow": Reply(text='{"city": "Bremen"}', delay_s=0.2),
}
# Times, the ids and hashes that depend on them, and places in the code.
VARYING = re.compile(r"(^|_)(at|s|seconds|since|time|timestamp|head|owner|traceback)$")
RUN_ID = re.compile(r"b\.[0-9a-f]{24}")


@dataclass
class Place:
    city: str


def is_real(output: Place) -> bool:
    """Name a real city."""
    return output.city != "Atlantis"


def generate_pipeline(seed, server):
    rng = random.Random(seed)
    steps = []
    for number in range(rng.randint(1, 3)):
        provider = rng.choice(["openai", "anthropic"])
        where = {"base_url": server.base_url(provider), "api_key": "key"}
        earlier = f" after {{s{number - 1}.city}}" if number else ""
        model = MODELS[provider]
        vote = Vote([[model, f"{provider}:second"]]) if rng.random() < 0.2 else None
        prompt = llm(
            f"Step s{number} of {{text}}{earlier}",
            model=None if vote else model,
            output=Place,
            system=rng.choice(["", "Be brief."]),
            **where,
        )
        judge = LLMVerifier(provider=provider, model="judge", **where)
        verifier = rng.choice([None, is_real, is_real, judge, [is_real, judge]])
        steps.append(Step(f"s{number}", prompt, "Name a city", verifier=verifier, vote=vote))
    limits = {"openai": RateLimit(requests_per_minute=10**6, max_concurrency=3)}
    options = {"rate_limits": limits} if rng.random() < 0.3 else {}
    budget = Budget(tokens=10**7) if rng.random() < 0.3 else None
    return Pipeline(steps, "cities"), options, budget


def script_faults(seed, pipeline):
    """Return a script whose reply depends only on the row, the step and the request's number."""
    requests = Counter()
    rng = random.Random(seed)
    votes = {step.name for step in pipeline.steps if step.vote}

    def script(request):
        if request.model == "judge":
            is_wrong = "Atlantis" in request.user.rpartition("OUTPUT")[2]
            return Reply(verdict=PASS | ({"verdict": "HALLUCINATION"} if is_wrong else {}))
        step, row = re.search(r"Step (s\d) of (row-\d+)", request.user).groups()
        key = f"{step} {row} {request.model}"
        requests[key] += 1
        # Several outages at once would open the breaker at a moment that varies.
        if (step, row, requests[key]) == ("s0", "row-3", 1) and step not in votes:
            return Reply(status=rng.choice([429, 500]), headers={"retry-after": "0"})
        fate = random.Random(f"{seed} {key} {requests[key]}")
        is_faulty = row != "row-99" and fate.random() < 0.35
        # The first failure of a sample ends a vote, and the samples end in any order.
        names = ["slow", "wrong"] if step in votes else sorted(FAULTS)
        return FAULTS[fate.choice(names)] if is_faulty else RIGHT

    return script, requests


def flatten(value, path=""):
    """Yield the path and value of each leaf, except timestamps and durations."""
    if isinstance(value, msgspec.Struct):
        value = {"type": type(value).__name__} | msgspec.structs.asdict(value)
    elif is_dataclass(value):
        value = {"type": type(value).__name__} | {
            it.name: getattr(value, it.name) for it in fields(value)
        }
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    if not isinstance(value, dict):
        if value and value != "Cost":  # A cost of under a millisecond is omitted.
            yield path, round(value, 9) if isinstance(value, float) else value
        return
    for key, item in value.items():
        if not VARYING.search(str(key)):
            yield from flatten(item, f"{path}/{key}")


async def observe(seed, server, folder):
    pipeline, options, budget = generate_pipeline(seed, server)
    server.script, requests = script_faults(seed, pipeline)
    server.requests.clear()
    events = {}

    def note(event):
        events.setdefault(event.run_id, []).append(event)

    async with wrap(pipeline, store="memory", on_event=note, **options) as coordinator:
        # An outage is treated differently before a step's first success.
        assert (await coordinator.run(Task("", {"text": "row-99"}))).success
        batch = coordinator.batch(ROWS, name="b", id_column="id", budget=budget).aio
        status = await batch.run()
        await batch.export(folder / "out.jsonl", overwrite=True)
        table = [json.loads(line) for line in (folder / "out.jsonl").read_text().splitlines()]
        runs = [row.run_id for row in await batch.rows()]
        logs = [await coordinator.client.logs.records(run) for run in runs]
    # The samples of a vote end in any order, so only their number and their outcome are compared.
    has_vote = any(step.vote for step in pipeline.steps)
    seen = {
        "requests": requests,
        "bodies": sorted(json.dumps(it.body) for it in server.requests if it.model != "judge"),
        "all requests": len(server.requests),  # A judge's prompt has a random fence.
        "cost": status.cost,
        "records": [len(log) if has_vote else [it for it, _ in log] for log in logs],
        "events": [len(events[run]) if has_vote else events[run] for run in runs],
        "table": table,
    }
    return {path: RUN_ID.sub("RUN", repr(value)) for path, value in flatten(seen)}


@pytest.mark.parametrize("seed", SEEDS)
async def test_waves_equal_single_rows(seed, server, tmp_path, monkeypatch):
    monkeypatch.setattr(running_step, "_REPORT_INTERVAL_S", 600)
    sent = []
    send = WaveCall.send
    monkeypatch.setattr(WaveCall, "send", lambda call: sent.append(call) or send(call))
    in_waves = await observe(seed, server, tmp_path)
    assert len(sent) >= len(ROWS)
    sent.clear()
    monkeypatch.setattr(CompiledPipeline, "uses_waves", lambda *_: False)
    monkeypatch.setattr(sdk_client.SdkClient, "_is_observed", lambda _: True)
    alone = await observe(seed, server, tmp_path)
    assert not sent
    differences = [
        (path, in_waves.get(path), alone.get(path))
        for path in in_waves | alone
        if in_waves.get(path) != alone.get(path)
    ]
    assert not differences, "\n".join(f"{it}"[:300] for it in differences[:12])


async def test_plan_names_the_steps_that_use_waves():
    steps = [
        Step("read", llm("Read {text}", model="openai:gpt-4o", api_key="key")),
        Step("count", lambda ctx: 1),
    ]
    async with wrap(Pipeline(steps), store="memory") as coordinator:
        plan = await coordinator.batch(ROWS, name="b").aio.plan()
    assert "Steps that run in waves: read\n" in f"{plan}\n"
