"""The form in which a task's inputs and earlier outputs enter a prompt.

Files and bytes are attached, both in the templates of `llm` and in the default prompt, which lists
all values after the task's goal.
"""

import enum
import json
from collections import deque
from collections.abc import Callable, Iterable, Set
from typing import Any

from agentraft_ray._files.encoded_media import is_pixel_array, split_encoded, with_markers
from agentraft_ray._files.file import FILE_TYPES, File, as_file, is_text, read_text
from agentraft_ray._providers.attachments import ANY_MODEL
from agentraft_ray._providers.connections import loop_connections
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray._values.content import encoded_files_in, fields_of, files_in
from agentraft_ray._values.enum_names import describe_enums_in
from agentraft_ray._values.instances import json_like, json_value
from agentraft_ray.errors import InvalidFile, NonRetryableError
from agentraft_ray.pipeline import StepContext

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
        NonRetryableError: A value is an array of pixels.
    """
    text, files = _render(ctx)
    return [text, *label_files(files)]


def label_files(files: dict[str, File]) -> list[str | File]:
    """Return each file after a label with the name by which a prompt refers to it."""
    return [part for name, file in files.items() for part in (f"File {name}:", file)]


def with_decoded_media(parts: Iterable[Any], ctx: StepContext, template: str = "") -> list[Any]:
    """Return the parts of a prompt, with a file or a marker for media that is encoded in text.

    A file is attached if it is a whole part or a whole value of the step, or is in the template.
    """
    found: list[File] | None = None

    def values() -> list[File]:
        nonlocal found
        if found is None:
            given = [ctx.task.goal, ctx.task.inputs, dict(ctx.outputs)]
            found = [*encoded_files_in(given), *files_in(given)]
        return found

    def is_attached(file: File) -> bool:
        if file in split_encoded(template) or file in values():
            return True
        warn_once(
            "The prompt of the step %r has an encoded file within a page or code, which the "
            "model sees only as a marker. To attach a file, pass it as an input of its own.",
            ctx.step_name,
        )
        return False

    return [
        it
        for part in parts
        for it in (with_markers(part, is_attached) if isinstance(part, str) else [part])
        if it != ""
    ]


async def with_loaded_files(prompt: Any, ctx: StepContext) -> Any:
    """Replace the documents in an agent's prompt with text, and with page images in memory."""
    is_list = isinstance(prompt, list | tuple)
    parts = with_decoded_media(prompt if is_list else [prompt], ctx)
    if not any(isinstance(part, File) for part in parts):
        return parts if is_list else next(iter(parts), prompt)
    parts, documents = await runtime_threads.run(_documents_in, parts)
    contents = await loop_connections().files["agents"].load([*documents.values()], ANY_MODEL)
    for at, content in reversed(list(zip(documents, contents, strict=True))):
        loaded = [content] if isinstance(content, str) else content
        parts[at : at + 1] = [it if isinstance(it, str) else File(it.data) for it in loaded]
    return parts


def _documents_in(parts: list[Any]) -> tuple[list[Any], dict[int, File]]:
    """Return the parts with their audio and video in memory, and the other files by position."""
    files = {at: part for at, part in enumerate(parts) if isinstance(part, File)}
    played = {at for at, file in files.items() if file.media_type.startswith(("audio", "video"))}
    return (
        [File(part.read()) if at in played else part for at, part in enumerate(parts)],
        {at: file for at, file in files.items() if at not in played},
    )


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
            raise _not_text(repr(name), file)
    text = "\n".join(
        [text, *(it if isinstance(it, str) else read_text(it) for it in label_files(files))]
    )
    parts = with_decoded_media([text], ctx)
    for part in parts:
        if isinstance(part, File):
            raise _not_text("Every value", part)
    return "".join(parts)


def _not_text(subject: str, file: object) -> InvalidFile:
    return InvalidFile(
        f"{subject} must be text or data to appear in a text prompt, got {file!r}. Convert it, or "
        "pass prompt= to the adapter to build a prompt without it."
    )


def _render(ctx: StepContext) -> tuple[str, dict[str, File]]:
    files: dict[str, File] = {}
    lines = [ctx.task.goal]
    for name, value in (*ctx.task.inputs.items(), *ctx.outputs.items()):
        lines.append(f"{name}: {format_input(value, str(name), files)}")
    lines += describe_enums_in(ctx.task.inputs, "")
    return "\n".join(lines), files


def format_input(value: Any, name: str, files: dict[str, File]) -> str:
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
    if isinstance(value, list | tuple) and is_pixel_array(value):
        raise InvalidFile(
            f"{path!r} seems to hold the pixels of an image, which a model cannot read. Encode "
            "them as PNG and pass File(data). To send the numbers, convert them to text."
        )
    if isinstance(value, (list, tuple, Set, deque)):
        items = json_like(value) if isinstance(value, Set) else value
        return [_extract_files(item, f"{path}[{index}]", files) for index, item in enumerate(items)]
    return value
