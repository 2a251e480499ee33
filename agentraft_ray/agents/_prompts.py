"""The default agent prompt, built from the task's goal and inputs and the earlier outputs.

Files and bytes are attached, here and in the templates of `llm`.
"""

from __future__ import annotations

import enum
import json
from collections import deque
from collections.abc import Callable, Set
from typing import Any

from agentraft_ray._providers.attachments import FileLimits, load
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.file import FILE_TYPES, File, as_file, is_text, read_text
from agentraft_ray._values.instances import json_like, json_value
from agentraft_ray._values.media_types import EXTENSIONS, UNKNOWN, has_pages
from agentraft_ray.errors import InvalidFile, NonRetryableError
from agentraft_ray.pipeline import StepContext

__all__ = ["Prompt", "labelled", "prompt_of", "prompt_parts", "with_loaded_files", "written"]

Prompt = Callable[[StepContext], Any]
"""A function that builds an agent's input from the context of its step."""


def prompt_parts(ctx: StepContext) -> list[str | File]:
    """Return the default prompt for a framework that accepts files.

    Args:
        ctx: The context of the agent's step.

    Returns:
        The text, followed by a label and a `File` for each file or bytes value within the task's
        inputs and the earlier outputs.

    Raises:
        NonRetryableError: The type of a file is not recognized.
    """
    text, files = _render(ctx)
    for name, file in files.items():
        if file.media_type == UNKNOWN or not file.size_bytes:
            raise InvalidFile(
                f"{name!r} must be a file of a known type (UTF-8 text, "
                f"{', '.join(EXTENSIONS.values())}), got {file.size_bytes:,} bytes of another "
                "type. Convert it, or pass prompt= to the adapter to build the prompt yourself."
            )
    return [text, *labelled(files)]


def labelled(files: dict[str, File]) -> list[str | File]:
    """Return each file after a label with the name by which a prompt refers to it."""
    return [part for name, file in files.items() for part in (f"File {name}:", file)]


async def with_loaded_files(prompt: Any) -> Any:
    """Replace the files in an agent's prompt with text, or with binary files in memory."""
    if not isinstance(prompt, list | tuple) or not any(isinstance(it, File) for it in prompt):
        return prompt
    return await runtime_threads.run(lambda: [it for part in prompt for it in _loaded(part)])


def _loaded(part: Any) -> list[Any]:
    if not isinstance(part, File):
        return [part]
    if part.media_type in EXTENSIONS and not (part.location and has_pages(part.media_type)):
        return [File(part.read())]
    content = load([part], FileLimits())
    if isinstance(content, str):
        return [content]
    return [it if isinstance(it, str) else File(it.data) for it in content]


def prompt_of(ctx: StepContext) -> str:
    """Return the default prompt as text.

    It contains the task's goal, followed by one line for each input and each earlier output.
    Nothing is truncated.

    Args:
        ctx: The context of the agent's step.

    Raises:
        NonRetryableError: An input or an earlier output contains a binary file.
    """
    text, files = _render(ctx)
    for name, file in files.items():
        if not is_text(file):
            raise InvalidFile(
                f"{name!r} must be text or data to appear in a text prompt, got {file!r}. Convert "
                "it, or pass prompt= to the adapter to build a prompt without it."
            )
    return "\n".join(
        [text, *(it if isinstance(it, str) else read_text(it) for it in labelled(files))]
    )


def _render(ctx: StepContext) -> tuple[str, dict[str, File]]:
    files: dict[str, File] = {}
    lines = [ctx.task.goal]
    for name, value in (*ctx.task.inputs.items(), *ctx.outputs.items()):
        lines.append(f"{name}: {written(value, str(name), files)}")
    return "\n".join(lines), files


def written(value: Any, name: str, files: dict[str, File]) -> str:
    """Return a value as text or JSON that refers to its files, which are added to `files`."""
    data = json_value(_extract_files(value, name, files))
    return data if isinstance(data, str) else json.dumps(data, ensure_ascii=False)


def _extract_files(value: Any, path: str, files: dict[str, File]) -> Any:
    """Return `value` as plain containers, moving files to `files` and leaving references."""
    if isinstance(value, enum.Enum):
        return _extract_files(value.value, path, files)
    if isinstance(value, FILE_TYPES):
        while path in files:  # an input and a step can have the same name
            path += "_"
        files[path] = as_file(value)
        return f"<file {path}>"
    fields = fields_of(value)
    if fields is not None:
        if any(isinstance(key, bytes) for key in fields):
            raise NonRetryableError(
                f"The keys of {path!r} must be text to appear in a prompt, got bytes. Decode them "
                "to str."
            )
        return {key: _extract_files(item, f"{path}.{key}", files) for key, item in fields.items()}
    if isinstance(value, (list, tuple, Set, deque)):
        items = json_like(value) if isinstance(value, Set) else value
        return [_extract_files(item, f"{path}[{index}]", files) for index, item in enumerate(items)]
    return value
