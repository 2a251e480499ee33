"""The placeholders of templates and rubrics, which name inputs and earlier outputs."""

import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.content import fields_of
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.pipeline._task import Task

# Braces around quotes or line breaks are text, so examples in JSON need no escapes.
_OWN = r"""\{(?P<double>\{)? *(?P<name>\w[^{}"\n]*?) *\}(?(double)\})"""
_STRING = r"""(?:"[^"\n]*"|'[^'\n]*')"""
# A count in a regular expression, as in the JSON Schema {"pattern": "[A-Z]{3}"}.
_QUANTIFIER = r"(?:(?<=\])|(?<=\\[dsw]))\{(?:[1-9]\d{0,2}|\d+,\d*)\}"
_FOREIGN = (
    r"\{%[-+]?\s*\w(?:[^%]|(?<!\{)%)*?%\}",  # a statement of Jinja or Liquid
    r"\{#[^#]*#\}",  # a comment of Jinja
    r"\{\{[-~]?\s*[#/^>!&.$]?\s*\w++(?!\s*:)[^{}]*\}\}",  # Jinja, Handlebars or Go
    r"""\{[A-Za-z_][\w.]*[\[(]"[^{}\n]*\}""",  # an f-string without its prefix
    rf"\{{\{{\s*(?:\(|{_STRING}\s*(?:if\b|[~+]))[^{{}}]*\}}\}}",  # an expression of Jinja
    rf"\{{{_STRING}(?:\.join\(| if [^{{}}\n]* else )[^{{}}\n]*\}}",  # more forms of an f-string
    r"\{[A-Za-z_][\w.]* (?:or|if) [^{}\n]*\}",
    r"%\(\w+\)[sdrf]",
)
PLACEHOLDER = re.compile(rf"(?P<escape>\\)?(?!{_QUANTIFIER})(?:{'|'.join((_OWN, *_FOREIGN))})")


def names_in(template: str, argument: str = "prompt") -> tuple[str, ...]:
    """Return the distinct contents of a template's placeholders, in order.

    Raises:
        InvalidConfig: The text of `argument` has the syntax of another template language.
    """
    active = [found for found in PLACEHOLDER.finditer(template) if not found["escape"]]
    for found in active:
        if not found["name"]:
            raise InvalidConfig(
                f"{argument} must have only placeholders such as {{text}}, got {found[0]!r:.100}, "
                "which would not be filled in. Compute the text in a prompt function or an "
                "earlier step. For literal text, put a backslash before it."
            )
    return tuple(dict.fromkeys(found["name"] for found in active))


def path_of(placeholder: str, steps: Collection[str], inputs: Collection[str]) -> list[str]:
    """Return the name of the input or step that a placeholder reads, followed by its fields."""
    is_whole = placeholder in inputs or placeholder in steps
    path = [placeholder] if is_whole else placeholder.split(".")
    if path[0] in inputs and path[0] in steps:
        raise NonRetryableError(
            f"the prompt's placeholder {{{placeholder}}} names both an input and a step. Rename "
            "the step."
        )
    if path[0] not in inputs and path[0] not in steps:
        # The author of a table may spell its column in another letter case.
        alike = [name for name in (*inputs, *steps) if str(name).casefold() == path[0].casefold()]
        if len(alike) != 1 or alike[0] in steps:
            raise unknown_placeholder(placeholder, [*inputs, *steps])
        path[0] = alike[0]
    return path


def unknown_placeholder(placeholder: str, known: Collection[str]) -> NonRetryableError:
    """Return the error for a placeholder that names none of the known values."""
    return NonRetryableError(
        f"the prompt's placeholder must name one of {list(known)}, got {{{placeholder}}}. For "
        "literal braces, put a backslash before the first."
    )


def value_of(placeholder: str, task: Task, outputs: Mapping[str, Any]) -> Any:
    """Return the value of a placeholder, or raise NonRetryableError."""
    inputs = {"goal": task.goal, **task.inputs}
    path = path_of(placeholder, outputs, inputs)
    value: Any = outputs if path[0] in outputs else inputs
    for name in path:
        fields = value if isinstance(value, Mapping) else fields_of(value) or {}
        if name not in fields:
            raise unknown_placeholder(placeholder, fields)
        value = fields[name]
    return value


def values_named(names: Iterable[str], task: Task, outputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of the placeholders that exist, as plain data like that in a log."""
    values = {}
    for name in names:
        with suppress(NonRetryableError):
            values[name] = plain_value(value_of(name, task, outputs))
    return values


def plain_value(value: Any) -> Any:
    """Return a value as plain data."""
    return value if type(value) is str else decode_output(encode_output(value))
