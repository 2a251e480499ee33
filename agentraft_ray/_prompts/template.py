"""Prompt templates, whose placeholders name a task's inputs and the outputs of earlier steps."""

import os
import re
from collections.abc import Collection, Mapping
from pathlib import PurePath
from typing import Any

from agentraft_ray._files.file import FILE_TYPES, File, as_file
from agentraft_ray._files.media_types import type_by_name
from agentraft_ray._prompts.inputs import format_input, label_files, with_decoded_media
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray._values.annotations import bare, field_types
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.content import encoded_files_in, files_in, leaves
from agentraft_ray._values.enum_names import describe_enums_in
from agentraft_ray._values.instances import is_data_class
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.pipeline import StepContext
from agentraft_ray.pipeline._placeholders import (
    PLACEHOLDER,
    names_in,
    path_of,
    unknown_placeholder,
    value_of,
)

_BLANK = re.compile(r"[\s\x00\u200b\ufeff]*")
_SUFFIX_CHARS = 6


def placeholders_of(prompt: object, system: object) -> tuple[str, ...]:
    """Return the distinct placeholders of a prompt and its system prompt.

    Raises:
        InvalidConfig: A template is invalid, or the request would be the same for every task.
    """
    if not isinstance(prompt, str) and not callable(prompt):
        raise InvalidConfig(f"prompt must be a string or a function, got {type(prompt).__name__}.")
    if not isinstance(system, str):
        raise InvalidConfig(f"system must be a string, got {type(system).__name__}.")
    own = names_in(prompt) if isinstance(prompt, str) else ()
    names = tuple(dict.fromkeys(own + names_in(system, "system")))
    if isinstance(prompt, str) and not names:
        raise InvalidConfig(
            f"prompt must contain a placeholder such as {{text}}, got {prompt!r:.100}. "
            "For a fixed prompt, pass a function."
        )
    return names


def render_system(system: str, prompt: object, ctx: StepContext) -> str:
    """Fill in the system prompt that accompanies `prompt`, or raise NonRetryableError."""
    parts = render(system, ctx, needs_input=isinstance(prompt, str) and not names_in(prompt))
    parts = with_decoded_media(parts, ctx)
    for part in parts:
        if isinstance(part, File):
            raise NonRetryableError(
                f"the system prompt must be text, got {part!r}. Name the file in the prompt."
            )
    return "".join(map(str, parts))


def render(template: str, ctx: StepContext, *, needs_input: bool = True) -> list[str | File]:
    """Fill in a template, or raise NonRetryableError for an unknown or ambiguous name.

    A file takes the place of its placeholder. Files within other values follow the text.
    With `needs_input`, the values must not all be blank.
    """
    parts: list[str | File] = []
    nested: dict[str, File] = {}
    values: dict[str, Any] = {}
    end = 0
    for found in PLACEHOLDER.finditer(template):
        parts.append(template[end : found.start()])
        end = found.end()
        value = found[0][1:] if found["escape"] else value_of(found["name"], ctx.task, ctx.outputs)
        if type(value) is not str:
            value = decode_output(encode_output(value))
        if not found["escape"]:
            values[found[0]] = value
        if isinstance(value, FILE_TYPES):
            parts.append(as_file(value))
        else:
            parts.append(format_input(value, found["name"], nested))
            _warn_about_path(value, found["name"])
    if needs_input and values and all(_is_blank(leaf) for _, leaf in leaves(values)):
        # The model would invent an answer.
        raise NonRetryableError(
            f"the prompt must have an input, got blank or null for {', '.join(values)}."
        )
    # A system prompt cannot hold a file, but may name one that the prompt holds.
    _check_locations(values, values if needs_input else [ctx.task.inputs, ctx.outputs])
    return [*parts, template[end:], *(it for part in label_files(nested) for it in ("\n", part))]


def enum_legend(placeholders: Collection[str], instructions: str, ctx: StepContext) -> str:
    """Return the names of the enum members whose values fill the placeholders, or ""."""
    values = [value_of(name, ctx.task, ctx.outputs) for name in placeholders]
    return "\n".join(describe_enums_in(values, instructions))


def check_attached(prompt: str, ctx: StepContext) -> None:
    """Raise NonRetryableError if a prompt function has formatted a file as text."""
    if "File(" not in prompt:
        return
    for file in files_in([ctx.task.inputs, dict(ctx.outputs)], (File,)):
        if repr(file) in prompt:
            raise NonRetryableError(
                f"the prompt must contain the file itself, got the text {file!r}. Return a list "
                "such as ['Read this:', file]."
            )


def _is_file_name(value: object) -> bool:
    text = str(value) if isinstance(value, str | PurePath) else ""
    end = (text.partition("?")[0] if text.startswith("http") else text)[-_SUFFIX_CHARS:]
    return "." in end[:-1] and bool(type_by_name(end))


def _is_location(value: object) -> bool:
    """Return True for the URL of a document, or for the path of one that exists."""
    text = str(value) if _is_file_name(value) else ""
    return bool(re.fullmatch(r"\w+://\S+", text)) or os.path.isfile(text)  # noqa: PTH113 - no error for a long text


def _check_locations(values: Mapping[str, object], sent: object) -> None:
    """Raise NonRetryableError if a value is the location of a file that is not within `sent`."""
    for placeholder, value in values.items():
        if not _is_location(value):
            continue
        # A file in memory has no name, so it may be the one that the value names.
        files = [*files_in(sent), *encoded_files_in(sent)]
        if not any(_base_name(it.location or value) == _base_name(value) for it in files):
            raise NonRetryableError(
                f"the prompt must have a file's content, got only the location of a file for "
                f"{placeholder}. To send its content, pass a folder or File(path). To send the "
                "name, build the prompt with a function."
            )


def _base_name(location: object) -> str:
    return PurePath(str(location).partition("?")[0]).name


def _warn_about_path(value: object, placeholder: str) -> None:
    if _is_file_name(value):
        warn_once(
            "The prompt's {%s} is only the name of a file. To send its content, pass a folder or "
            "File(path).",
            placeholder,
        )


def _is_blank(leaf: object) -> bool:
    return leaf is None or (isinstance(leaf, str) and _BLANK.fullmatch(leaf) is not None)


def check_names(
    placeholders: Collection[str], steps: Mapping[str, object], inputs: Collection[str]
) -> None:
    """Raise NonRetryableError for a placeholder that cannot be filled in.

    `steps` has the exact output type of each earlier step, or None if it is not known.
    """
    for placeholder in sorted(placeholders):
        first, *path = path_of(placeholder, steps, dict.fromkeys(["goal", *inputs]))
        kind: Any = steps.get(first)
        for name in path:
            if (
                not (isinstance(kind, type) and is_data_class(kind))
                or getattr(kind, "model_config", {}).get("extra") == "allow"
            ):
                break
            fields, _ = field_types(kind, {})
            if name not in fields and not hasattr(kind, name):
                raise unknown_placeholder(placeholder, fields)
            kind = bare(fields.get(name))
