"""The reader of a job's results, which are too large to hold in memory."""

import json
from collections.abc import AsyncIterator
from typing import Any

from agentraft_ray._providers.deadline import pause_deadline, restart_deadline
from agentraft_ray._providers.reply_size import check_reply_size
from agentraft_ray._util.lines import LineBuffer
from agentraft_ray.errors import AgentRaftError

MAX_RESULT_LINES = 100_000
"""No provider accepts a larger job, and the jobs of a batch are much smaller."""


async def json_lines(chunks: AsyncIterator[bytes]) -> AsyncIterator[dict[str, Any]]:
    """Yield the objects of a JSONL stream. Each has the deadline and the size limit of a reply.

    The SDKs' `iter_lines` would also split at characters such as U+2028, which JSON leaves as is.
    """
    buffer = LineBuffer()
    count = 0
    pending_bytes = 0  # Blank lines count toward the next result.
    async for chunk in chunks:
        pending_bytes += len(chunk)
        check_reply_size(pending_bytes)
        for line in filter(bytes.strip, buffer.feed(chunk)):
            count += 1
            if count > MAX_RESULT_LINES:
                raise AgentRaftError(
                    f"A job must have at most {MAX_RESULT_LINES:,} results, got more."
                )
            pending_bytes = len(buffer.rest)
            pause_deadline()
            yield json.loads(line)
            restart_deadline()
    pause_deadline()
    if buffer.rest.strip():
        yield json.loads(buffer.rest)
    restart_deadline()
