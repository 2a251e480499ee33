"""Waits for a self-hosted model by callers that cannot be suspended: calls, guards and audits."""

import asyncio
import time
from dataclasses import replace

from agentraft_ray._serving.settings import is_not_ready
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray.taxonomy import VerdictKind, VerificationResult
from agentraft_ray.verifier._base import Verifier, VerifyInput
from agentraft_ray.verifier._calling import ask

_TIMEOUT_S = 900.0


async def ask_when_ready(
    verifier: Verifier, request: VerifyInput, timeout_s: float = _TIMEOUT_S
) -> VerificationResult:
    """Like `ask`, but repeat the call while a server is starting or waiting for a GPU."""
    deadline_s = time.monotonic() + timeout_s
    verdict = await ask(verifier, request)
    while (
        verdict.kind is VerdictKind.FAULT
        and (failure := verdict.failure) is not None
        and is_not_ready(failure)
        and time.monotonic() < deadline_s
    ):
        with around_model_waits.get()():
            await asyncio.sleep(failure.retry_after_s or 0.0)
        later = await ask(verifier, request)
        verdict = replace(later, cost=verdict.cost + later.cost)
    return verdict
