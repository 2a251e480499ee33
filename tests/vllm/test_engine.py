"""A real engine as a child of this process: what it says, and how it ends."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from agentraft_ray import Budget, Cost, ErrorType, Pipeline, Step, Task, TieredVerifier, VerificationResult, wrap
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerdictKind, VerifierFault
from agentraft_ray.verifier import VLLMVerifier
from agentraft_ray.verifier._prompt import LABELS, classifier_texts
from agentraft_ray.verifier.vllm._models import open_model
from agentraft_ray.verifier.vllm._process import local_engines
from tests.vllm.conftest import KV_BYTES, SMALL, are_decided, case, engine_processes, is_alive, until
from tests.vllm.parity import TEXTS, assert_same, by_transformers, scored

pytestmark = pytest.mark.vllm
ROOT = Path(__file__).resolve().parents[2]


def test_an_encoder_scores_as_transformers_does(judge: VLLMVerifier, encoder: Path) -> None:
    assert_same(scored(judge, TEXTS), by_transformers(encoder, TEXTS, 512))


def test_an_encoder_decides_every_case(by_encoder: list[VerificationResult]) -> None:
    assert are_decided(by_encoder), by_encoder


def test_a_verdict_names_the_model_the_engine_and_the_class(judge: VLLMVerifier, encoder: Path) -> None:
    passed = asyncio.run(judge.verify(case()))
    failed = asyncio.run(judge.at_threshold(1.0).verify(case()))
    assert (passed.kind, failed.kind) == (VerdictKind.PASS, VerdictKind.REJECT)
    assert passed.verifier == f"vllm:{encoder.name}@{open_model(encoder, 'classify').digest[:12]}"
    assert passed.prompt == failed.prompt
    assert passed.prompt.startswith("classifier-")
    assert passed.prompt.endswith("@vllm-0.32.0-cpu-float32-512tokens-eager")
    assert failed.error_type is not ErrorType.NONE
    assert passed.confidence == pytest.approx(1 - failed.confidence)
    assert passed.cost.tokens > 5
    assert passed.cost.usd == 0


def test_a_long_output_is_judged_in_windows_and_its_worst_counts(judge: VLLMVerifier) -> None:
    long = case("The bridge opened again in May, the mayor said. " * 40)
    texts = classifier_texts(long)
    wrong = 1 - scored(judge, list(texts))[:, LABELS.index("PASS")]
    verdict = asyncio.run(judge.at_threshold(1.0).verify(long))
    assert len(texts) > 3
    assert verdict.confidence == pytest.approx(wrong.max(), abs=1e-3)
    assert verdict.evidence == (f"window {wrong.argmax() + 1} of {len(texts)}",)


def test_of_a_text_that_is_too_long_the_end_is_read(judge: VLLMVerifier) -> None:
    middle = " word" * 600
    first, other_beginning, other_end = scored(judge, [f"yes{middle} yes", f"no{middle} yes", f"yes{middle} no"])
    assert first == pytest.approx(other_beginning, abs=1e-5)
    assert abs(first - other_end).max() > 1e-4


def test_an_output_of_which_a_part_would_be_cut_off_gets_no_verdict(judge: VLLMVerifier) -> None:
    (settings,) = judge.engines()
    found = asyncio.run(local_engines().score(settings, [f"request: Say it. answer:{' word' * 600}"]))
    assert isinstance(found, VerifierFault)
    assert found.kind is FaultKind.TOO_LONG


def test_many_verdicts_at_a_time_come_out_as_one_by_one(judge: VLLMVerifier) -> None:
    async def together() -> list[float]:
        verdicts = await asyncio.gather(*(judge.verify(case(str(number))) for number in range(64)))
        return [verdict.confidence for verdict in verdicts]

    async def apart() -> list[float]:
        return [(await judge.verify(case(str(number)))).confidence for number in range(0, 64, 16)]

    assert asyncio.run(together())[::16] == pytest.approx(asyncio.run(apart()), abs=1e-3)


def test_a_cancelled_verdict_is_taken_back_from_the_engine(judge: VLLMVerifier) -> None:
    (settings,) = judge.engines()
    engine = local_engines().running(settings)
    assert engine is not None

    async def cancel() -> float:
        many = asyncio.create_task(local_engines().score(settings, ["word " * 250] * 120))
        await asyncio.sleep(0)
        assert engine.open == 1
        many.cancel()
        with pytest.raises(asyncio.CancelledError):
            await many
        began = time.monotonic()
        await judge.verify(case())  # not behind 120 texts
        return time.monotonic() - began

    alone = asyncio.run(cancel())
    began = time.monotonic()
    scored(judge, ["word " * 250] * 30)
    assert alone < time.monotonic() - began  # a quarter of what was given up takes longer
    assert engine.open == 0


def test_a_verdict_without_time_is_a_fault_and_no_pass(judge: VLLMVerifier) -> None:
    verdict = asyncio.run(judge.verify(case(deadline_s=1e-6)))
    assert verdict.kind is VerdictKind.FAULT
    assert "no answer within" in verdict.reasoning


def test_a_pipeline_in_one_process_commits_by_it_and_its_budget_counts(judge: VLLMVerifier) -> None:
    pipeline = Pipeline([Step(name, lambda ctx: "Some words that say what was asked for.") for name in ("a", "b", "c")])
    coordinator = wrap(pipeline, verifier=TieredVerifier(l2=judge, borderline_below=0.0))
    result = coordinator.run_sync(Task("Say something."))
    assert result.success, result.error
    assert {step.verification.verifier for step in result.steps if step.verification} == {judge.name}
    tokens = sum(step.verification.cost.tokens for step in result.steps if step.verification)
    assert 0 < tokens == result.cost.tokens
    short = wrap(pipeline, verifier=TieredVerifier(l2=judge), budget=Budget(tokens=tokens // 2, reserve=Cost(tokens=1)))
    assert not short.run_sync(Task("Say something.")).success


def test_a_rejection_sends_the_step_back_with_a_hint(judge: VLLMVerifier) -> None:
    hints = []

    def step(ctx):
        hints.append(ctx.hint)
        return "Some words."

    result = wrap(Pipeline([step]), verifier=TieredVerifier(l2=judge.at_threshold(1.0)), max_retries=1).run_sync(Task("Say something."))
    assert not result.success
    assert hints[0] is None
    assert hints[1]


def test_the_engine_is_started_again_after_it_was_killed(judge: VLLMVerifier) -> None:
    (settings,) = judge.engines()
    first = local_engines().running(settings)
    assert first is not None
    os.kill(first.pid, signal.SIGKILL)
    assert until(lambda: first.fault is not None)
    assert asyncio.run(judge.verify(case())).passed
    second = local_engines().running(settings)
    assert second is not None
    assert second.pid != first.pid
    assert engine_processes() == [second.pid]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nothing_is_left_of_an_engine_when_its_program_ends(encoder: Path, number: int) -> None:
    program = (
        "import asyncio, signal\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler)  # a test that runs in the background inherits that it is ignored\n"
        "from agentraft_ray.verifier import VLLMVerifier\n"
        "from agentraft_ray.verifier.vllm._process import local_engines\n"
        f"verifier = VLLMVerifier({str(encoder)!r}, kv_bytes={KV_BYTES})\n"
        "async def main():\n"
        "    starting = asyncio.create_task(verifier.start())\n"
        "    while local_engines().running(verifier.engines()[0]) is None:\n"
        "        await asyncio.sleep(0.01)\n"
        "    print(local_engines().running(verifier.engines()[0]).pid, flush=True)\n"
        "    await asyncio.sleep(3600)\n"
        "asyncio.run(main())\n"
    )
    running = subprocess.Popen([sys.executable, "-c", program], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert running.stdout is not None
    pid = int(running.stdout.readline())
    assert is_alive(pid)
    running.send_signal(number)
    running.communicate(timeout=60)
    assert until(lambda: not is_alive(pid))


def test_an_instruct_model_answers_with_a_letter(by_agent: list[VerificationResult]) -> None:
    *verdicts, too_long = by_agent
    assert are_decided(verdicts), verdicts
    assert all(verdict.prompt == "label-2@vllm-0.32.0-cpu-float32-768tokens-eager" for verdict in verdicts)  # no GPU, so no two of them
    assert too_long.kind is VerdictKind.ABSTAIN
    assert "of which 767 fit; raise max_prompt_tokens" in too_long.reasoning


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ({"max_prompt_tokens": 9_000}, "lower max_prompt_tokens to what the model reads: .*max_position_embeddings=8192"),
        ({"kv_bytes": KV_BYTES}, "raise kv_bytes to what is needed, or lower max_prompt_tokens: .* GiB KV cache is needed"),
    ],
)
def test_settings_that_are_too_much_for_a_model_or_too_little_are_named(agent: Path, words: dict[str, int], said: str) -> None:
    local_engines().close()
    asked = VLLMVerifier(agent, mode="generate", dtype="float32", **words)
    with pytest.raises(InvalidConfig, match=said):
        asyncio.run(asked.start())
    asked.close()


def test_a_decoder_with_a_head_scores_as_transformers_does(decoder: Path) -> None:
    local_engines().close()
    headed = VLLMVerifier(decoder, max_prompt_tokens=256, **SMALL)
    found = scored(headed, TEXTS[:6])
    headed.close()
    assert_same(found, by_transformers(decoder, TEXTS[:6], 256))


def test_a_model_that_vllm_cannot_load_says_why(tmp_path: Path, encoder: Path) -> None:
    import json
    import shutil

    broken = tmp_path / "broken"
    shutil.copytree(encoder, broken)
    config = json.loads((broken / "config.json").read_text())
    (broken / "config.json").write_text(json.dumps(config | {"hidden_size": 100}))
    verifier = VLLMVerifier(broken, **SMALL)
    verdict = asyncio.run(verifier.verify(case()))
    verifier.close()
    assert verdict.kind is VerdictKind.FAULT
    assert str(broken) in verdict.reasoning
