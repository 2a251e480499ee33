"""Tests grounding's error rates on ten kinds of documents in five languages."""

import tomllib
from collections import Counter
from pathlib import Path

import pytest

from agentraft_ray.pipeline import Step, Task
from agentraft_ray.verifier import GroundingVerifier, VerifyInput

DOCUMENTS = tomllib.loads(
    (Path(__file__).parents[3] / "benchmarks" / "data" / "documents.toml").read_text()
)["documents"]
MAX_FALSE_ALARM_RATE = 3 / 34
MAX_MISS_RATE = 1 / 34


@pytest.mark.slow
async def test_grounding_error_rates_stay_within_limits():
    verifier = GroundingVerifier()
    alarms, misses, outputs, pairs = [], [], 0, 0
    for document in DOCUMENTS:
        task = Task(document["task"], {"source": document["source"]})
        for right in {right for right, *_ in document["pairs"]}:
            outputs += 1
            verdict = await verifier.verify(VerifyInput(task, Step("write", print), right))
            alarms += [] if verdict.passed else [verdict.evidence]
        for right, old, new in document["pairs"]:
            assert old in right, f"{old!r} stands nowhere in {right!r}"
            pairs += 1
            if (
                await verifier.verify(
                    VerifyInput(task, Step("write", print), right.replace(old, new))
                )
            ).passed:
                misses.append(f"{old} -> {new}")
    assert len(alarms) <= outputs * MAX_FALSE_ALARM_RATE, alarms
    assert len(misses) <= pairs * MAX_MISS_RATE, misses


def test_dataset_covers_many_kinds_and_languages():
    kinds, languages = (
        Counter({item[field]: 0 for item in DOCUMENTS}) for field in ("kind", "language")
    )
    for document in DOCUMENTS:
        kinds[document["kind"]] += len(document["pairs"])
        languages[document["language"]] += len(document["pairs"])
    assert kinds.total() >= 150
    assert len(kinds) >= 10
    assert min(kinds.values()) >= 10
    assert len([count for count in languages.values() if count >= 10]) >= 5
