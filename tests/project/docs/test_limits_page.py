"""The page of limits agrees with the code."""

import importlib
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agentraft_ray import Folder, Limits, llm, run_command
from agentraft_ray._providers.attachments import _COMPATIBLE_LIMITS
from agentraft_ray._providers.registry import PROVIDERS
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.serve.settings import ServeSettings
from agentraft_ray.verifier import CommandVerifier

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "limits.md"
UNITS = {
    "": 1,
    "s": 1,
    "%": 0.01,
    "KiB": 2**10,
    "Mi": 2**20,
    "MiB": 2**20,
    "MB": 10**6,
    "GB": 10**9,
}


def constant(path: str) -> Any:
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(f"agentraft_ray.{module}"), name)


def default(function: Callable[..., Any], parameter: str) -> Any:
    return inspect.signature(function).parameters[parameter].default


def limits_in_code() -> dict[str, Any]:
    """Return the value of each row, by the words with which the row starts."""
    constants = {
        "the highest `max_payload": "limits._MAX_PAYLOAD_BYTES",
        "the nesting of a value": "_values.codec.MAX_NESTING",
        "the declared steps": "pipeline._pipeline.MAX_STEPS",
        "the characters of a step's": "pipeline._step._MAX_STEP_NAME_CHARS",
        "the arguments and results": "_core.worker.step_journal.MAX_RECORDED_BYTES",
        "the nesting of child runs": "_core.worker.child_runs._MAX_DEPTH",
        "the options": "_core.worker.journal.questions._MAX_OPTIONS",
        "the characters of an answer": "_core.log.commands.MAX_ANSWER_CHARS",
        "the characters of a reviewer's": "_core.log.commands.MAX_TEXT_CHARS",
        "a model's reply": "_providers.reply_size.MAX_REPLY_BYTES",
        "the output tokens": "_providers.output_limits.MAX_TOKENS",
        "the characters of an output": "verifier.grounding._verifier._MAX_CHARS",
        "the requests in a provider's job": "batch._jobs.draft._MAX_REQUESTS",
        "the size of a provider's job": "batch._jobs.draft._MAX_BYTES",
        "the results that are": "_providers.job_results.MAX_RESULT_LINES",
        "the time to create": "_providers.jobs.JOB_REQUEST_TIMEOUT_S",
        "a `File`": "_files.file.MAX_FILE_BYTES",
        "a text file": "_files.file.MAX_TEXT_BYTES",
        "the parts": "_files.file.MAX_PARTS",
        "a prompt": "_util.text_files.MAX_TEXT_BYTES",
        "an exported log": "_util.text_files.MAX_SAVED_BYTES",
        "a folder in a task": "evaluation._faults.rows.MAX_ROW_BYTES",
        "the time of `setup=`": "_folders.running.commands.SETUP_TIMEOUT_S",
        "the share of a node's": "_folders.running.usage._MEMORY_SHARE",
        "the share for its": "_folders.running.usage._FILES_SHARE",
        "the characters that a step": "agents._edits._MAX_DESCRIPTION_CHARS",
        "the output that is kept": "_folders.running.processes._KEPT_BYTES",
        "the characters in a line": "_files.tables.lines.MAX_LINE_CHARS",
        "a workbook": "_files.tables.workbooks._MAX_BYTES",
        "the cells that an": "_files.tables.stray_cells._MAX_EMPTY_CELLS",
        "the characters of the answers": "_cli.held_rows.MAX_HELD_CHARS",
        "the files in the input": "batch._reading.input_files.MAX_INPUT_FILES",
        "the rows in progress at first": "batch._running.concurrency.INITIAL_CONCURRENCY",
        "the rows in progress for each": "batch._running.concurrency._MAX_CONCURRENCY",
        "the rows of an exported": "batch._exporting.workbook._MAX_ROWS",
        "its columns": "batch._exporting.workbook._MAX_COLUMNS",
        "the characters in its cell": "batch._exporting.workbook._MAX_CELL_CHARS",
        "the characters in a cell": "_cli.review_csv._MAX_CELL_UNITS",
        "the open requests": "serve._guard.MAX_OPEN_REQUESTS",
        "the runs in one page": "client._summaries.MAX_PAGE_RUNS",
    }
    assert default(run_command, "timeout_s") == default(CommandVerifier.__init__, "timeout_s")
    server = {name: field.default for name, field in ServeSettings.model_fields.items()}
    return {row: constant(path) for row, path in constants.items()} | {
        "the encoded inputs": Limits().max_payload_bytes,
        "all changes": Limits().max_payload_bytes,
        "a folder that a step": Limits().max_payload_bytes,
        "the calls in one attempt": Limits()._max_step_calls,
        "the rollbacks": Limits().max_rollbacks,
        "the sync steps": Limits().max_step_threads,
        "the time of a verdict": Limits().verifier_timeout_s,
        "the time of a request": default(llm, "timeout_s"),
        "the time of a judge's": ProviderLimits().call_timeout_s,
        "the connections": ProviderLimits().max_connections,
        "the requests that wait": ProviderLimits().max_waiting,
        "the files, links": default(Folder.__init__, "max_files"),
        "their total size": default(Folder.__init__, "max_bytes"),
        "the time of a command": default(run_command, "timeout_s"),
        "the body": server["max_body_bytes"],
        "the open event streams": server["max_streams"],
        "the active runs": server["max_runs"],
    }


def amount(cell: str) -> float:
    number, _, unit = cell.strip().partition(" ")
    return float(number.replace(",", "")) * UNITS[unit]


def rows(columns: int) -> list[list[str]]:
    lines = [line for line in PAGE.read_text().splitlines() if line.startswith("| ")]
    cells = [line[2:-1].split("|") for line in lines if not line.startswith(("| Input", "| Prov"))]
    return [row for row in cells if len(row) == columns]


def test_each_limit_has_the_value_of_its_constant() -> None:
    expected = limits_in_code()
    found = {}
    for name, limit, _ in rows(3):
        [start] = [start for start in expected if f"{name}|".startswith(start)]
        found[start] = amount(limit)
    assert found == expected


def test_each_provider_has_its_limits_on_files() -> None:
    expected = {f"`{name}`": tuple(provider.file_limits) for name, provider in PROVIDERS.items()}
    expected["a compatible server"] = tuple(_COMPATIBLE_LIMITS)
    found = {name.strip(): tuple(map(amount, limits)) for name, *limits in rows(5)}
    assert found == expected
