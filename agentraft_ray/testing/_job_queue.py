"""The batch jobs of the fake model server. `_wire_jobs` has the providers' formats."""

import asyncio
import itertools
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from agentraft_ray.testing._wire_formats import ProviderRequest, Reply, parse_request

_Answer = Callable[[ProviderRequest], Awaitable[Reply]]
_State = Literal["running", "completed", "expired", "cancelled", "refused"]
_PATHS = {"openai": "/v1/chat/completions", "anthropic": "/v1/messages"}


class JobResult(NamedTuple):
    """The HTTP status and the body that a live request would have received."""

    status: int
    body: dict[str, Any]


class StoredFile(NamedTuple):
    """A file in OpenAI's storage."""

    name: str
    purpose: str
    data: bytes


@dataclass
class ScriptedJob:
    """One job.

    Attributes:
        requests: The body of each request, by its `custom_id`.
        results: The result of each request that was answered.
        fields: The fields of the job's object that its creation or its end has set.
        is_deleted: Whether a client has deleted this job of Anthropic.
    """

    id: str
    provider: str
    requests: dict[str, dict[str, Any]]
    fields: dict[str, Any] = field(default_factory=dict)
    created_at: float = field(default_factory=time.time)
    state: _State = "running"
    results: dict[str, JobResult] = field(default_factory=dict)
    is_deleted: bool = False


@dataclass
class JobQueue:
    """The batch jobs of a `ModelServer`. By default, it answers each job at once.

    Results are returned in reverse order, because the providers promise no order.

    Attributes:
        is_held: Whether new jobs wait for `answer` or `expire`.
        max_requests: The size of the largest job. A larger job is rejected with the status 413.
        max_queued: The limit on the requests in one provider's running jobs. OpenAI then fails
            a new job with ``token_limit_exceeded``, and Anthropic rejects it with the status 429.
        intercept: Called with the method and path of each call about jobs or files. If it returns
            a `Reply` whose status is not 200, that error is sent, and the call has no effect. With
            the status 200 and `cut_after`, the call has its effect, and the response is cut.
        submitted: All jobs so far, with their `requests`, `results` and `state`.
        files: The files that OpenAI's jobs have left, by id.
    """

    is_held: bool = False
    max_requests: int | None = None
    max_queued: int | None = None
    intercept: Callable[[str, str], Reply | None] = lambda method, path: None
    submitted: list[ScriptedJob] = field(default_factory=list)
    files: dict[str, StoredFile] = field(default_factory=dict)
    address: str = field(default="", init=False, repr=False)
    _answer: _Answer | None = field(default=None, init=False, repr=False)
    _tasks: set[asyncio.Task[None]] = field(default_factory=set, init=False, repr=False)
    _numbers: Iterator[int] = field(default_factory=itertools.count, init=False, repr=False)

    @property
    def running(self) -> list[ScriptedJob]:
        """The jobs that have not ended."""
        return [job for job in self.submitted if job.state == "running"]

    async def answer(self, count: int | None = None) -> None:
        """Answer `count` further requests of each running job. By default, complete the jobs."""
        for job in self.running:
            await self._work_on(job, count)

    def expire(self) -> None:
        """End the running jobs without answering their remaining requests."""
        for job in self.running:
            job.state = "expired"

    def connect(self, address: str, answer: _Answer) -> None:
        """Set the server's address, and its function that scripts and bills a request."""
        self.address = address
        self._answer = answer

    async def close(self) -> None:
        """Stop answering."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def new_id(self, prefix: str) -> str:
        """Return an unused id of a job or file."""
        return f"{prefix}{next(self._numbers)}"

    def has_room_for(self, job: ScriptedJob) -> bool:
        """Return whether a new job stays within `max_queued`."""
        queued = sum(len(it.requests) for it in self.running if it.provider == job.provider)
        return self.max_queued is None or queued + len(job.requests) <= self.max_queued

    def add(self, job: ScriptedJob) -> None:
        """Accept a job, which then runs whether or not its client asks for it again."""
        self.submitted.append(job)
        if not self.is_held:
            self._tasks.add(task := asyncio.create_task(self._work_on(job, None)))
            task.add_done_callback(self._tasks.discard)

    async def _work_on(self, job: ScriptedJob, count: int | None) -> None:
        assert self._answer is not None
        unanswered = [line_id for line_id in job.requests if line_id not in job.results]
        for line_id in unanswered[:count]:
            if job.state != "running":
                return
            body = json.dumps(job.requests[line_id]).encode()
            parsed = parse_request(_PATHS[job.provider], {}, body)
            assert parsed is not None
            wire, request = parsed
            request = replace(request, job=job.id)
            status, _, data = wire.respond(await self._answer(request), request)
            job.results[line_id] = JobResult(status, json.loads(data))
        if job.state == "running" and len(job.results) == len(job.requests):
            job.state = "completed"
