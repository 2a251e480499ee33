"""The HTTP formats of OpenAI's files and batches, and of Anthropic's Message Batches."""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from email import message_from_bytes
from email.message import Message
from typing import Any, NamedTuple, cast
from urllib.parse import parse_qsl

from agentraft_ray.testing._job_queue import JobQueue, JobResult, ScriptedJob, StoredFile
from agentraft_ray.testing._wire_formats import Reply, error_body

_DAY_S = 86_400
_PAGE_SIZE = 20
_ANTHROPIC = "/v1/messages/batches"
_LINE_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")
_OPENAI_STATUSES = {"running": "in_progress", "refused": "failed"}

_Json = dict[str, Any]


class _Call(NamedTuple):
    queue: JobQueue
    provider: str
    id: str  # The id in the path, or "".
    query: dict[str, str]
    content_type: str
    body: bytes


class _Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes
    cut_after: int | None = None


class _RejectedError(Exception):
    """A call has failed. `args` are the HTTP status and the message."""


def serve_jobs(
    queue: JobQueue, method: str, target: str, headers: dict[str, str], body: bytes
) -> _Response | None:
    """Return the response to a call about jobs or files, or None for any other call."""
    path, _, query = target.partition("?")
    for pattern, handle in _ROUTES.items():
        if found := re.fullmatch(pattern, f"{method} {path}"):
            provider = "anthropic" if path.startswith(_ANTHROPIC) else "openai"
            content_type = headers.get("content-type", "")
            own_id = "".join(found.groups())
            call = _Call(queue, provider, own_id, dict(parse_qsl(query)), content_type, body)
            return _respond(handle, call, queue.intercept(method, path) or Reply())
    return None


def _respond(handle: Callable[[_Call], _Json | bytes], call: _Call, reply: Reply) -> _Response:
    answer: _Json | bytes = b""
    if reply.status == 200:
        try:
            answer = handle(call)
        except _RejectedError as rejection:
            reply = Reply(status=rejection.args[0], message=rejection.args[1])
    if reply.status != 200:
        answer = error_body(call.provider, reply)
    is_file = isinstance(answer, bytes)
    headers = {"content-type": "application/binary" if is_file else "application/json"}
    data = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
    return _Response(reply.status, headers, data, reply.cut_after)


def _jobs(call: _Call) -> list[ScriptedJob]:
    return [it for it in call.queue.submitted if it.provider == call.provider and not it.is_deleted]


def _job(call: _Call) -> ScriptedJob:
    for job in _jobs(call):
        if job.id == call.id:
            return job
    raise _RejectedError(404, f"No batch found with id {call.id!r}.")


def _new_job(call: _Call, prefix: str, lines: Sequence[_Json], body_key: str) -> ScriptedJob:
    requests = {line["custom_id"]: line[body_key] for line in lines}
    if not lines or len(requests) < len(lines) or not all(map(_LINE_ID.fullmatch, requests)):
        raise _RejectedError(400, "The ids of the requests must be valid and unique.")
    if any(body.get("stream") for body in requests.values()):
        raise _RejectedError(400, "Streaming is not supported in a batch.")
    if len(requests) > (call.queue.max_requests or len(requests)):
        raise _RejectedError(413, "The batch exceeds the maximum size.")
    return ScriptedJob(call.queue.new_id(prefix), call.provider, requests)


def _page(call: _Call, oldest_first: list[_Json]) -> _Json:
    items = oldest_first[::-1]
    ids = [item["id"] for item in items]
    after = call.query.get("after") or call.query.get("after_id")
    start = ids.index(after) + 1 if after in ids else 0
    end = start + int(call.query.get("limit", _PAGE_SIZE))
    shown = ids[start:end] or [None]
    return {
        "object": "list",
        "data": items[start:end],
        "has_more": end < len(items),
        "first_id": shown[0],
        "last_id": shown[-1],
    }


def _jsonl(lines: Iterable[_Json]) -> bytes:
    return b"".join(json.dumps(line, ensure_ascii=False).encode() + b"\n" for line in lines)


def _describe_job(call: _Call, job: ScriptedJob) -> _Json:
    describe = _openai_job if job.provider == "openai" else _anthropic_job
    return describe(call.queue, job)


def _retrieve(call: _Call) -> _Json:
    return _describe_job(call, _job(call))


def _list(call: _Call) -> _Json:
    return _page(call, [_describe_job(call, job) for job in _jobs(call)])


def _cancel(call: _Call) -> _Json:
    job = _job(call)
    if job.state != "running":
        raise _RejectedError(400, "A batch that has ended cannot be cancelled.")
    job.state = "cancelled"
    return _describe_job(call, job)


# --- OpenAI ---


def _file(call: _Call, file_id: str) -> StoredFile:
    if file_id not in call.queue.files:
        raise _RejectedError(404, f"No such File object: {file_id}")
    return call.queue.files[file_id]


def _file_object(file_id: str, file: StoredFile) -> _Json:
    return {
        "id": file_id,
        "object": "file",
        "bytes": len(file.data),
        "created_at": 1_760_000_000,
        "filename": file.name,
        "purpose": file.purpose,
        "status": "processed",
    }


def _store_file(queue: JobQueue, file: StoredFile) -> str:
    file_id = queue.new_id("file-")
    queue.files[file_id] = file
    return file_id


def _upload(call: _Call) -> _Json:
    form = message_from_bytes(f"content-type: {call.content_type}\r\n\r\n".encode() + call.body)
    parts = {
        part.get_param("name", header="content-disposition"): part
        for part in cast("list[Message]", form.get_payload())
    }
    data = cast("bytes", parts["file"].get_payload(decode=True))
    file = StoredFile(parts["file"].get_filename(""), str(parts["purpose"].get_payload()), data)
    return _file_object(_store_file(call.queue, file), file)


def _list_files(call: _Call) -> _Json:
    files = [_file_object(*item) for item in call.queue.files.items()]
    purpose = call.query.get("purpose")
    return _page(call, [file for file in files if purpose in (None, file["purpose"])])


def _download(call: _Call) -> bytes:
    return _file(call, call.id).data


def _delete_file(call: _Call) -> _Json:
    _file(call, call.id)
    del call.queue.files[call.id]
    return {"id": call.id, "object": "file", "deleted": True}


def _create_openai(call: _Call) -> _Json:
    given = json.loads(call.body)
    lines = list(map(json.loads, _file(call, given["input_file_id"]).data.splitlines()))
    job = _new_job(call, "batch_", lines, "body")
    job.fields = given
    if not call.queue.has_room_for(job):
        job.state = "refused"
        error = {"code": "token_limit_exceeded", "message": "Enqueued token limit reached."}
        job.fields["errors"] = {"object": "list", "data": [error]}
    call.queue.add(job)
    return _openai_job(call.queue, job) | {"status": "validating", "errors": None}


def _openai_job(queue: JobQueue, job: ScriptedJob) -> _Json:
    completed = sum(result.status == 200 for result in job.results.values())
    if job.state not in ("running", "refused") and "output_file_id" not in job.fields:
        _write_results(queue, job)
    return {
        "id": job.id,
        "object": "batch",
        "created_at": int(job.created_at),
        "status": _OPENAI_STATUSES.get(job.state, job.state),
        "request_counts": {
            "total": len(job.requests),
            "completed": completed,
            "failed": len(job.results) - completed,
        },
        **job.fields,
    }


def _write_results(queue: JobQueue, job: ScriptedJob) -> None:
    lines: dict[str, list[_Json]] = {"output_file_id": [], "error_file_id": []}
    for line_id in reversed(job.requests):
        line: _Json = {"id": f"batch_req_{line_id}", "custom_id": line_id}
        if (result := job.results.get(line_id)) is None:
            error = {"code": f"batch_{job.state}", "message": f"The request was {job.state}."}
            line |= {"response": None, "error": error}
        else:
            line |= {"response": {"status_code": result.status, "body": result.body}, "error": None}
        lines["output_file_id" if result and result.status == 200 else "error_file_id"].append(line)
    for name, own in lines.items():
        file = StoredFile(f"{job.id}.jsonl", "batch_output", _jsonl(own))
        job.fields[name] = _store_file(queue, file) if own else None


# --- Anthropic ---


def _create_anthropic(call: _Call) -> _Json:
    job = _new_job(call, "msgbatch_", json.loads(call.body)["requests"], "params")
    if not call.queue.has_room_for(job):
        raise _RejectedError(429, "The processing queue is full.")
    call.queue.add(job)
    return _anthropic_job(call.queue, job)


def _anthropic_result(job: ScriptedJob, result: JobResult | None) -> _Json:
    if result is None:
        return {"type": "canceled" if job.state == "cancelled" else "expired"}
    if result.status != 200:
        return {"type": "errored", "error": result.body}
    usage = (result.body.get("usage") or {}) | {"service_tier": "batch"}
    return {"type": "succeeded", "message": result.body | {"usage": usage}}


def _anthropic_job(queue: JobQueue, job: ScriptedJob) -> _Json:
    counts = dict.fromkeys(("processing", "succeeded", "errored", "canceled", "expired"), 0)
    has_ended = job.state != "running"
    if has_ended:
        results = map(job.results.get, job.requests)
        counts |= Counter(_anthropic_result(job, result)["type"] for result in results)
    else:
        counts["processing"] = len(job.requests)
    return {
        "id": job.id,
        "type": "message_batch",
        "created_at": datetime.fromtimestamp(job.created_at, UTC).isoformat(),
        "expires_at": datetime.fromtimestamp(job.created_at + _DAY_S, UTC).isoformat(),
        "processing_status": "ended" if has_ended else "in_progress",
        "request_counts": counts,
        "results_url": f"{queue.address}{_ANTHROPIC}/{job.id}/results" if has_ended else None,
    }


def _ended_job(call: _Call) -> ScriptedJob:
    job = _job(call)
    if job.state == "running":
        raise _RejectedError(400, "The batch has not finished processing.")
    return job


def _results(call: _Call) -> bytes:
    job = _ended_job(call)
    return _jsonl(
        {"custom_id": line_id, "result": _anthropic_result(job, job.results.get(line_id))}
        for line_id in reversed(job.requests)
    )


def _delete_job(call: _Call) -> _Json:
    _ended_job(call).is_deleted = True
    return {"id": call.id, "message_batch_id": call.id, "type": "message_batch_deleted"}


_ROUTES: dict[str, Callable[[_Call], _Json | bytes]] = {
    "POST /v1/files": _upload,
    "GET /v1/files": _list_files,
    "GET /v1/files/([^/]+)/content": _download,
    "DELETE /v1/files/([^/]+)": _delete_file,
    "POST /v1/batches": _create_openai,
    f"POST {_ANTHROPIC}": _create_anthropic,
    "GET /v1(?:/messages)?/batches": _list,
    "GET /v1(?:/messages)?/batches/([^/]+)": _retrieve,
    "POST /v1(?:/messages)?/batches/([^/]+)/cancel": _cancel,
    f"GET {_ANTHROPIC}/([^/]+)/results": _results,
    f"DELETE {_ANTHROPIC}/([^/]+)": _delete_job,
}
