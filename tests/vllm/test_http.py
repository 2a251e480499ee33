"""An instruct model on a server that the user runs, with the arguments that AgentRaft would use."""

from __future__ import annotations

import os
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest

from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerdictKind
from agentraft_ray.verifier import VLLMVerifier
from agentraft_ray.verifier.vllm._command import BASE_MODEL, serve_command, serve_environment
from tests.ports import free_port
from tests.vllm import models
from tests.vllm.conftest import DEADLINE_S, case, until

pytestmark = pytest.mark.vllm
KEY = "a-secret"
OPTIONS: dict[str, Any] = {
    "mode": "generate",
    "max_prompt_tokens": 768,
    "dtype": "float32",
    "kv_bytes": 256 * 1024**2,
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, (settings,) = (
        tmp_path_factory.mktemp("server"),
        VLLMVerifier(models.instruct(), **OPTIONS).engines(),
    )
    port = free_port()
    command = [
        *serve_command(settings, settings.model),
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--api-key",
        KEY,
    ]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            command,
            env=serve_environment(settings, folder),
            stdout=log,
            stderr=log,
            start_new_session=True,
        )

    def is_ready() -> bool:
        assert process.poll() is None, (folder / "log").read_text()[-4_000:]
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/health", timeout=2).close()
        except OSError:
            return False
        return True

    try:
        until(is_ready)
        yield f"http://127.0.0.1:{port}"
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def client(server: str, **options: Any) -> VLLMVerifier:
    defaults = {
        "served_name": BASE_MODEL,
        "api_key": KEY,
        "limits": ProviderLimits(call_timeout_s=DEADLINE_S),
        "pass_threshold": 0.0,
    }
    return VLLMVerifier(models.instruct(), base_url=f"{server}/v1", **OPTIONS, **defaults | options)


async def test_letter_probability_matches_transformers(server: str) -> None:
    verifier = client(server)
    verdict = await verifier.verify(case())
    assert verdict.passed, verdict.reasoning
    assert verdict.prompt == f"label-2@vllm-at-{server.removeprefix('http://')}"
    (text,) = verifier._question(case()).texts
    assert verdict.confidence == pytest.approx(
        models.reference_letters(models.instruct(), text)[0], abs=1e-2
    )


async def test_long_prompt_causes_an_abstention(server: str) -> None:
    verdict = await client(server).verify(case(goal="word " * 1_000))
    assert (verdict.kind, verdict.failure.kind) == (VerdictKind.ABSTAIN, FaultKind.TOO_LONG)


@pytest.mark.parametrize(
    ("options", "kind"),
    [({"served_name": "other"}, FaultKind.UNKNOWN_MODEL), ({"api_key": "wrong"}, FaultKind.AUTH)],
)
async def test_rejected_request_is_a_fault(
    server: str, options: dict[str, str], kind: FaultKind
) -> None:
    verdict = await client(server, **options).verify(case())
    assert (verdict.kind, verdict.failure.kind) == (VerdictKind.FAULT, kind)
    assert KEY not in verdict.reasoning
