"""OpenAI's Batch API: https://developers.openai.com/api/docs/guides/batch."""

import io
from collections.abc import AsyncIterator, Collection, Iterable
from typing import Any

from agentraft_ray._providers import learned_request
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
from agentraft_ray._providers.openai import chat_request

_CHAT = "/v1/chat/completions"
_LINE = b'{"custom_id":"%b","method":"POST","url":"/v1/chat/completions","body":%b}\n'
_TOKEN_FIELD = "agentraft_job"
_PAGE_SIZE = 100
# The input file expires, in case no later run deletes it.
_INPUT_LIFETIME = {"anchor": "created_at", "seconds": 3 * 86_400}
_ENDED = ("completed", "failed", "expired", "cancelled")
_QUEUE_FULL = ("token_limit_exceeded", "request_limit_exceeded")
_OK = 200
_INVALID = (400, 413, 422)


class OpenAIJobs:
    """The `JobApi` of OpenAI. A job is a file of requests, and has its token as metadata."""

    def __init__(self, sdk: Any) -> None:
        self._sdk = sdk

    @staticmethod
    def body(config: ProviderConfig, system: str, user: Content) -> dict[str, Any]:
        return merge_options(
            chat_request(config, *learned_request(config, system, user)), config.options
        )

    async def create(self, token: str, lines: Iterable[tuple[str, bytes]]) -> str:
        with io.BytesIO() as content:
            for line_id, body in lines:
                content.write(_LINE % (line_id.encode(), body))
            content.seek(0)
            file = await self._sdk.files.create(
                file=(_file_name(token), content), purpose="batch", expires_after=_INPUT_LIFETIME
            )
        job = await self._sdk.batches.create(
            input_file_id=file.id,
            endpoint=_CHAT,
            completion_window="24h",
            metadata={_TOKEN_FIELD: token},
        )
        return str(job.id)

    async def find(self, token: str, size: int, since: float, others: Collection[str]) -> Search:
        async for job in self._sdk.batches.list(limit=_PAGE_SIZE):
            if job.created_at < since - CLOCK_SKEW_S:
                break
            if (job.metadata or {}).get(_TOKEN_FIELD) == token:
                return Search(job.id)
        return Search()

    async def progress(self, job_id: str) -> JobProgress:
        job = await self._sdk.batches.retrieve(job_id)
        files = tuple(filter(None, (job.input_file_id, job.output_file_id, job.error_file_id)))
        if job.status not in _ENDED:
            return JobProgress("validating" if job.status == "validating" else "running", "", files)
        errors = (job.errors and job.errors.data) or ()
        is_refused = job.status == "failed" and any(it.code in _QUEUE_FULL for it in errors)
        message = next((it.message for it in errors if it.message), "")
        return JobProgress("refused" if is_refused else "ended", message, files)

    async def results(self, job_id: str) -> AsyncIterator[JobLine]:
        job = await self._sdk.batches.retrieve(job_id)
        for file_id in filter(None, (job.output_file_id, job.error_file_id)):
            async with self._sdk.files.with_streaming_response.content(file_id) as response:
                async for line in json_lines(response.iter_bytes()):
                    yield parse_line(line)

    async def cancel(self, job_id: str) -> None:
        await self._sdk.batches.cancel(job_id)

    async def delete(self, job_id: str, token: str) -> None:
        if job_id:
            file_ids = list((await self.progress(job_id)).files)
        else:
            newest = await self._sdk.files.list(purpose="batch", limit=_PAGE_SIZE)
            file_ids = [file.id for file in newest.data if file.filename == _file_name(token)]
        for file_id in file_ids:
            try:
                await self._sdk.files.delete(file_id)
            except Exception as error:
                if not is_not_found(error):
                    raise


JOB_API = OpenAIJobs


def _file_name(token: str) -> str:
    return f"agentraft-{token}.jsonl"


def parse_line(line: dict[str, Any]) -> JobLine:
    """Convert a line of a job's output file or error file."""
    line_id = str(line.get("custom_id"))
    response = line.get("response") or {}
    body = response.get("body") or {}
    status = response.get("status_code")
    if status != _OK:
        error = line.get("error") or body.get("error") or {}
        message = error.get("message", "") if isinstance(error, dict) else error
        return JobLine(line_id, None, str(message), is_invalid=status in _INVALID)
    reply = read(lambda it: completion_of("openai_chat", it), body, "")
    if isinstance(reply, Completion):
        return JobLine(line_id, reply)
    return JobLine(line_id, None, reply.message, is_invalid=True)
