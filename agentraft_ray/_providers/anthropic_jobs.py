"""Anthropic's Message Batches API.

See https://platform.claude.com/docs/en/build-with-claude/batch-processing.
"""

import contextlib
import json
from collections.abc import AsyncGenerator, Collection, Iterable
from typing import Any

from agentraft_ray._providers import learned_request
from agentraft_ray._providers.anthropic import messages_request
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.base import (
    Completion,
    ProviderConfig,
    completion_of,
    merge_options,
    read,
)
from agentraft_ray._providers.job_results import json_lines
from agentraft_ray._providers.jobs import CLOCK_SKEW_S, JobLine, JobProgress, Search, is_not_found

_PATH = "/v1/messages/batches"
_REQUEST = b'{"custom_id":"%b","params":%b}'
_PAGE_SIZE = 100


class AnthropicJobs:
    """The `JobApi` of Anthropic. A job has no metadata, so only its results show its token."""

    def __init__(self, sdk: Any) -> None:
        self._sdk = sdk
        self._jobs = sdk.messages.batches

    @staticmethod
    def body(config: ProviderConfig, system: str, user: Content) -> dict[str, Any]:
        request = messages_request(config, *learned_request(config, system, user))
        return merge_options(request, config.options)

    async def create(self, token: str, lines: Iterable[tuple[str, bytes]]) -> str:
        requests = (_REQUEST % (line_id.encode(), body) for line_id, body in lines)
        body = b'{"requests":[%b]}' % b",".join(requests)
        return str(json.loads(await self._sdk.post(_PATH, content=body, cast_to=bytes))["id"])

    async def find(self, token: str, size: int, since: float, others: Collection[str]) -> Search:
        is_final = True
        async for job in self._jobs.list(limit=_PAGE_SIZE):
            if job.created_at.timestamp() < since - CLOCK_SKEW_S:
                break
            if job.id in others or sum(job.request_counts.to_dict().values()) != size:
                continue
            if job.processing_status != "ended":
                is_final = False
            elif await self._has_token(job.id, token):
                return Search(job.id)
        return Search(is_final=is_final)

    async def _has_token(self, job_id: str, token: str) -> bool:
        try:
            async with contextlib.aclosing(self.results(job_id)) as lines:
                first = await anext(lines, None)
        except Exception as error:
            if is_not_found(error):  # Its owner has just deleted it.
                return False
            raise
        return first is not None and first.id.startswith(token)

    async def progress(self, job_id: str) -> JobProgress:
        job = await self._jobs.retrieve(job_id)
        return JobProgress("ended" if job.processing_status == "ended" else "running")

    async def results(self, job_id: str) -> AsyncGenerator[JobLine]:
        # The SDK's method follows the job's `results_url`, which bypasses a gateway with our key.
        streamed = {
            "headers": {"Accept": "application/binary", "X-Stainless-Raw-Response": "stream"}
        }
        response = await self._sdk.get(f"{_PATH}/{job_id}/results", cast_to=bytes, options=streamed)
        try:
            async for line in json_lines(response.iter_bytes()):
                yield parse_line(line)
        finally:
            await response.close()

    async def cancel(self, job_id: str) -> None:
        await self._jobs.cancel(job_id)

    async def delete(self, job_id: str, token: str) -> None:
        if job_id:
            await self._jobs.delete(job_id)


JOB_API = AnthropicJobs


def parse_line(line: dict[str, Any]) -> JobLine:
    """Convert a line of a job's results."""
    line_id = str(line.get("custom_id"))
    result = line.get("result") or {}
    if result.get("type") != "succeeded":
        error = (result.get("error") or {}).get("error") or {}
        message = error.get("message") or f"The request was {result.get('type')}."
        is_invalid = error.get("type") in ("invalid_request_error", "request_too_large")
        return JobLine(line_id, None, message, is_invalid)
    reply = read(lambda it: completion_of("anthropic", it), result.get("message"), "")
    if isinstance(reply, Completion):
        return JobLine(line_id, reply)
    return JobLine(line_id, None, reply.message, is_invalid=True)
