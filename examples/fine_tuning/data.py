"""Reads a step's requests from the logs of a batch, and pairs them with the right replies."""

from __future__ import annotations

import json
import warnings
from typing import Any, TypedDict

from pydantic import TypeAdapter, ValidationError

from agentraft_ray import Coordinator
from agentraft_ray.batch import BatchRow
from agentraft_ray.client import Client
from agentraft_ray.errors import RunExpired, RunNotFound

Message = dict[str, str]


class Example(TypedDict):
    """A request and its right reply, in TRL's conversational prompt-completion format."""

    prompt: list[Message]
    completion: list[Message]


async def read_examples(
    coordinator: Coordinator,
    batch: str,
    step: str,
    output: Any = str,
    *,
    trusts_earlier_steps: bool = False,
) -> list[Example]:
    """Return an example for each row whose right reply is known.

    A right reply is a reviewer's correction of the step, or the row's label if the step is the
    last one. The request is the step's first, so it has no hint.

    Args:
        coordinator: A coordinator with the store of the batch.
        batch: The name of the batch.
        step: The name of a step whose function is `llm`.
        output: The `output` type of that `llm`.
        trusts_earlier_steps: Whether to use labels although other steps come first. If one of
            those steps was wrong, the label is not the right reply to the logged request.

    Raises:
        ValueError: No row has a right reply, a label is not a complete value of `output`, or the
            step's request is not one text prompt.
    """
    examples = []
    skipped = 0
    for row in await coordinator.batch(name=batch).aio.rows():
        if row.run_id is None or row.input_changed:
            continue
        try:
            answer = await _read_answer(coordinator.client, row, step, trusts_earlier_steps)
            if answer is None:
                continue
            request = await _read_request(coordinator.client, row.run_id, step)
        except (RunExpired, RunNotFound):
            request = None
        if request is None:
            skipped += 1
            continue
        reply = {"role": "assistant", "content": _format_reply(answer, output, row)}
        examples.append(Example(prompt=request, completion=[reply]))
    if skipped:
        warnings.warn(
            f"Rows without a usable request were skipped: {skipped}. Their logs have expired, or "
            f"{step!r} has not called a model, or an earlier step has changed its request.",
            stacklevel=2,
        )
    if not examples:
        raise ValueError(
            f"No row of {batch!r} has a right reply for {step!r}. Correct that step in a review, "
            "or label the rows if it is the last step. After other steps, labels also need "
            "trusts_earlier_steps=True."
        )
    return examples


async def _read_answer(client: Client, row: BatchRow, step: str, trusts_earlier_steps: bool) -> Any:
    """Return the right output of a row's step, or None if it is unknown."""
    assert row.run_id is not None
    steps = [run.name for run in (await client.result(row.run_id)).steps]
    if step not in steps:
        raise ValueError(f"step must be one of {steps}, got {step!r}.")
    view = await client.view(row.run_id, steps_from=steps.index(step), steps_count=1)
    is_corrected = view.steps_shown[0].edited_by is not None
    if step == steps[-1]:
        is_usable = is_corrected or trusts_earlier_steps or len(steps) == 1
        return row.answer if is_usable else None
    if is_corrected:
        return (await client.output(row.run_id, step)).value
    return None


async def _read_request(client: Client, run_id: str, step: str) -> list[Message] | None:
    """Return the step's first request, or None if there is none or it has changed since."""
    requests = [
        call.arguments
        for view in (await client.transcript(run_id, step)).attempts
        for call in await client.trace(run_id, step, view.attempt)
        if call.kind == "model"
    ]
    if not requests:
        return None
    system = requests[0].get("system", "")
    prompt = requests[0].get("prompt")
    if not isinstance(prompt, str) or requests[0].keys() - {"system", "prompt"}:
        raise ValueError(f"The step {step!r} must be an llm() prompt without files.")
    # A retry appends its hint. Any other change comes from a rollback or a new release.
    for request in requests:
        if request.get("system", "") != system or not request["prompt"].startswith(prompt):
            return None
    messages = [{"role": "system", "content": system}] if system else []
    return [*messages, {"role": "user", "content": prompt}]


def _format_reply(answer: Any, output: Any, row: BatchRow) -> str:
    """Return the text with which a model would have given this answer."""
    if output is str:
        return str(answer)
    adapter = TypeAdapter(output)
    schema = adapter.json_schema()
    fields = schema.get("properties", {})
    try:
        is_json_text = isinstance(answer, str) and schema.get("type") in ("object", "array")
        data = json.loads(answer) if is_json_text else answer
        value = adapter.dump_python(adapter.validate_python(data), mode="json", by_alias=True)
    except (json.JSONDecodeError, ValidationError) as error:
        raise ValueError(f"The label of row {row.id} is not a valid output: {error}") from None
    if missing := [name for name in fields if name not in data]:
        raise ValueError(f"The label of row {row.id} must have every field, but lacks {missing}.")
    # A model returns any value other than a record under this key.
    return json.dumps(value if fields else {"value": value}, ensure_ascii=False)
