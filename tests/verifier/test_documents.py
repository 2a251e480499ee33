"""Grounding of outputs about ordinary documents, in ten kinds and five languages: few right ones
are doubted, hardly a wrong one passes.
"""

import tomllib
from collections import Counter
from pathlib import Path

from agentraft_ray.pipeline import Step, Task
from agentraft_ray.verifier import GroundingVerifier, VerifyInput

DOCUMENTS = tomllib.loads(
    (Path(__file__).parents[2] / "benchmarks" / "data" / "documents.toml").read_text()
)["documents"]
FALSE_ALARMS_MAX = 3 / 34
MISSES_MAX = 1 / 34


async def test_right_outputs_pass_and_wrong_ones_do_not():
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
    assert len(alarms) <= outputs * FALSE_ALARMS_MAX, alarms
    assert len(misses) <= pairs * MISSES_MAX, misses


def test_the_pairs_are_of_many_kinds_and_languages():
    kinds, languages = (
        Counter({one[field]: 0 for one in DOCUMENTS}) for field in ("kind", "language")
    )
    for one in DOCUMENTS:
        kinds[one["kind"]] += len(one["pairs"])
        languages[one["language"]] += len(one["pairs"])
    assert kinds.total() >= 150
    assert len(kinds) >= 10
    assert min(kinds.values()) >= 10
    assert len([count for count in languages.values() if count >= 10]) >= 5
