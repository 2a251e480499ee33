"""The same verdicts from a server of vLLM that runs elsewhere, over HTTP."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from agentraft_ray import VerificationResult
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerdictKind
from agentraft_ray.verifier import VLLMVerifier
from agentraft_ray.verifier._prompt import RENDERING_VERSION
from tests.vllm.conftest import DEADLINE_S, GOAL_TOO_LONG, KV_BYTES, PATIENT_CASES, are_decided, case, verdicts

pytestmark = pytest.mark.vllm
START_S = 480
KEY = "a-secret"
PATIENT = ProviderLimits(call_timeout_s=DEADLINE_S)


@contextlib.contextmanager
def serving(log: Path, model: Path, *words: str) -> Iterator[str]:
    """The address of an OpenAI-compatible server of vLLM, as somebody else would start it."""
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        port = one.getsockname()[1]
    program = [
        sys.executable, "-m", "vllm.entrypoints.openai.api_server", "--model", str(model), "--served-model-name", "judge",
        "--host", "127.0.0.1", "--port", str(port), "--dtype", "float32", "--enforce-eager", "--api-key", KEY, *words,
    ]  # fmt: skip
    environment = os.environ | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}  # two processes import vLLM, not three
    with log.open("wb") as out:
        running = subprocess.Popen(program, env=environment, stdout=out, stderr=out, start_new_session=True)
    try:
        address = f"http://127.0.0.1:{port}"
        ends_at = time.monotonic() + START_S
        while not _answers(f"{address}/health"):
            assert running.poll() is None, log.read_text()[-4_000:]
            assert time.monotonic() < ends_at, log.read_text()[-4_000:]
            time.sleep(0.2)
        yield address
    finally:
        running.terminate()
        running.wait(30)


@pytest.fixture(scope="module")
def server(encoder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """One with the encoder."""
    words = ["--runner", "pooling", "--convert", "classify", "--max-model-len", "512", "--kv-cache-memory-bytes", str(KV_BYTES)]
    with serving(tmp_path_factory.mktemp("server") / "log", encoder, *words) as address:
        yield address


def _answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=2) as answer:
            return answer.status == 200
    except (urllib.error.URLError, OSError):
        return False


def confidences(found: list[VerificationResult]) -> list[float]:
    assert are_decided(found), found
    return [verdict.confidence for verdict in found]


def test_an_instruct_model_behind_a_server_answers_as_one_here(agent: Path, by_agent: list[VerificationResult], tmp_path: Path) -> None:
    words = ["--max-model-len", "768", "--kv-cache-memory-bytes", str(4 * KV_BYTES), "--logprobs-mode", "processed_logprobs"]
    with serving(tmp_path / "log", agent, *words) as address:
        there = VLLMVerifier(agent, mode="generate", base_url=address, served_name="judge", api_key=KEY, pass_threshold=0.0, limits=PATIENT)
        over_http = verdicts(there, PATIENT_CASES[:4])
        verdict = asyncio.run(there.verify(PATIENT_CASES[0]))
        long = asyncio.run(there.verify(GOAL_TOO_LONG))
    assert verdict.prompt == f"label-2@vllm-at-{address.removeprefix('http://')}"
    assert long.failure is not None
    assert long.failure.kind is FaultKind.TOO_LONG
    assert confidences(over_http) == pytest.approx(confidences(by_agent[:4]), abs=1e-2)


def test_a_server_says_what_an_engine_of_this_process_says(server: str, encoder: Path, by_encoder: list[VerificationResult]) -> None:
    there = VLLMVerifier(encoder, base_url=f"{server}/v1", served_name="judge", api_key=KEY, pass_threshold=0.0, limits=PATIENT)
    assert confidences(verdicts(there, PATIENT_CASES)) == pytest.approx(confidences(by_encoder), abs=1e-2)
    verdict = asyncio.run(there.verify(PATIENT_CASES[0]))
    assert verdict.kind is VerdictKind.PASS
    assert verdict.prompt == f"classifier-{RENDERING_VERSION}@vllm-at-{server.removeprefix('http://')}"
    assert verdict.cost.tokens > 5
    assert there.engines() == ()


def test_what_a_server_refuses_is_a_fault_that_says_so(server: str, encoder: Path, agent: Path) -> None:
    unknown = VLLMVerifier(encoder, base_url=server, served_name="another", api_key=KEY)
    locked_out = VLLMVerifier(agent, mode="generate", base_url=server, served_name="judge", api_key="wrong")  # /classify wants no key
    for verifier, kind in ((unknown, FaultKind.BAD_REQUEST), (locked_out, FaultKind.AUTH)):
        verdict = asyncio.run(verifier.verify(case()))
        assert verdict.kind is VerdictKind.FAULT
        assert verdict.failure is not None
        assert verdict.failure.kind is kind
        assert KEY not in verdict.reasoning


def test_a_server_that_is_not_there_is_a_fault_within_the_deadline(encoder: Path) -> None:
    verdict = asyncio.run(VLLMVerifier(encoder, base_url="http://127.0.0.1:9", served_name="judge").verify(case(deadline_s=5)))
    assert verdict.failure is not None
    assert verdict.failure.kind is FaultKind.CONNECTION


def test_a_verdict_that_nobody_waits_for_is_given_up_there(server: str, encoder: Path) -> None:
    there = VLLMVerifier(encoder, base_url=server, served_name="judge", api_key=KEY)

    async def cancel() -> float:
        many = [asyncio.create_task(there.verify(case("The mayor said so again. " * 400))) for _ in range(40)]
        await asyncio.sleep(0.5)
        for one in many:
            one.cancel()
        await asyncio.gather(*many, return_exceptions=True)
        began = time.monotonic()
        assert (await there.verify(case(deadline_s=100))).kind in {VerdictKind.PASS, VerdictKind.REJECT}
        return time.monotonic() - began

    assert asyncio.run(cancel()) < 100
