"""Logging as JSON lines that carry the current run and step.

AgentRaft's own log calls pass the run id in `extra`. Messages from step code are labelled with the
step that is running.
"""

import datetime as dt
import json
import logging
import sys
from collections.abc import Mapping
from typing import Any

from agentraft_ray._util.running_step import running_step

FIELDS = ("run_id", "step", "attempt", "actor")
"""The keys of `extra` that are copied to a log line. `step` is the step's name."""


class JsonFormatter(logging.Formatter):
    """A log formatter that writes each record as one line of JSON.

    Each line has the time, level, logger and message. If they are known, it also has run_id, step,
    attempt, actor, trace_id, span_id and error. AgentRaft's own messages never contain outputs or
    hints.

    Args:
        fields: Constant fields to add to every line.

    Examples:
        >>> record = logging.makeLogRecord({"msg": "run is waiting", "run_id": "r1"})
        >>> json.loads(JsonFormatter(fields={"service": "audit"}).format(record))["run_id"]
        'r1'
    """

    def __init__(self, *, fields: Mapping[str, Any] | None = None) -> None:
        super().__init__()
        self._fields = dict(fields or {})

    def format(self, record: logging.LogRecord) -> str:
        """Return a record as one line of JSON, without a trailing newline."""
        line: dict[str, Any] = {
            "time": dt.datetime.fromtimestamp(record.created, dt.UTC).isoformat(
                timespec="milliseconds"
            ),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self._fields,
        }
        step = running_step.get()
        if step is not None:
            line |= {"run_id": step.run_id, "step": step.step_name, "attempt": step.attempt}
        line |= {
            name: value for name in FIELDS if (value := getattr(record, name, None)) is not None
        }
        line |= _span_ids()
        if record.exc_info:
            line["error"] = self.formatException(record.exc_info)
        if record.stack_info:
            line["stack"] = record.stack_info
        return json.dumps(line, ensure_ascii=False, default=str)


def _span_ids() -> dict[str, str]:
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return {}
    context = trace.get_current_span().get_span_context()
    return (
        {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"}
        if context.is_valid
        else {}
    )
