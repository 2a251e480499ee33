"""The default model of each provider, and the request options that each model needs.

No other module names a model. An unknown model gets the options of the newest related models. If
its server rejects a request, `adapted` selects the options to try next.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

from agentraft_ray._providers.output_limits import rejects_output_limit

__all__ = [
    "DEFAULT_MODELS",
    "TOOL_PROVIDERS",
    "Mechanism",
    "ModelTraits",
    "Thinking",
    "adapted",
    "bills_search_per_prompt",
    "model_keys",
    "traits_of",
]

# Small, cheap models are enough, because a verdict is short. These were current in November 2026.
DEFAULT_MODELS: dict[str, str] = {
    "bedrock": "global.anthropic.claude-haiku-4-5-20251001-v1:0",
    "openai": "gpt-6-luna",
    "anthropic": "claude-haiku-5-5",
    "gemini": "gemini-3.5-flash-lite",
}
"""The default model of each provider, by provider name."""


class Mechanism(str, Enum):
    """The ways to constrain a reply to the verdict format, strictest first."""

    SCHEMA = "schema"  # the provider's structured output mode
    STRICT_TOOL = "strict_tool"  # a forced tool call whose arguments the provider validates
    TOOL = "tool"  # a forced tool call
    JSON = "json"  # JSON mode without a schema
    PROMPT = "prompt"  # instructions in the prompt only


class Thinking(str, Enum):
    """The reasoning setting to send. Reasoning would use up a verdict's output tokens."""

    AS_IS = "as_is"  # the model does not reason, or accepts no setting
    OFF = "off"
    LEAST = "least"  # the minimum, for models whose reasoning cannot be turned off


class ModelTraits(NamedTuple):
    """The request options that a model needs.

    Attributes:
        mechanism: How the reply is constrained to the form of a verdict.
        thinking: The reasoning setting to send.
        temperature: Whether the model accepts a temperature.
        system: Whether the model accepts a system prompt.
        new_limit: Whether the output limit is named ``max_completion_tokens``.
        ran_out_thinking: Whether the model has used up its output limit by thinking, despite
            `thinking`.
        template_options: Whether the server may accept ``chat_template_kwargs``, as llama.cpp and
            vLLM do.
        string_formats: Whether to send a schema with the keyword ``format``.
    """

    mechanism: Mechanism
    thinking: Thinking = Thinking.AS_IS
    temperature: bool = True
    system: bool = True
    new_limit: bool = False
    ran_out_thinking: bool = False
    template_options: bool = False
    string_formats: bool = False

    @property
    def needs_thinking_tokens(self) -> bool:
        """Whether the output limit must include tokens for thinking."""
        return self.thinking is Thinking.LEAST or self.ran_out_thinking


_SCHEMA = ModelTraits(Mechanism.SCHEMA)
_STRICT_TOOL = ModelTraits(Mechanism.STRICT_TOOL)
_TOOL = ModelTraits(Mechanism.TOOL)
_PROMPT = ModelTraits(Mechanism.PROMPT)

# Maps each provider to (model ID pattern, traits) rows. The first match wins, and "" matches
# everything. Newer models reject a temperature with status 400, or ignore it.
_MODEL_TRAITS: dict[str, tuple[tuple[str, ModelTraits], ...]] = {
    "anthropic": (
        (r"claude-(?:2|instant|3|(?:opus|sonnet)-4(?:-0|-1)?(?:-\d{8})?$|4-)", _TOOL),
        (r"(?:haiku|sonnet|opus)-4-[56](?!\d)", _SCHEMA),
        (r"opus-4-|mythos-preview", _SCHEMA._replace(temperature=False)),
        (
            r"(?:fable|mythos)-5|opus-5-5",
            _SCHEMA._replace(thinking=Thinking.LEAST, temperature=False),
        ),
        ("", _SCHEMA._replace(thinking=Thinking.OFF, temperature=False)),
    ),
    "bedrock": (
        (r"claude-(?:v2|instant|3|(?:opus|sonnet)-4(?:-1)?-\d{8})", _TOOL),
        (r"claude-(?:haiku|sonnet|opus)-4-[56](?!\d)", _SCHEMA),
        (r"claude-opus-4-", _STRICT_TOOL._replace(temperature=False)),
        (
            r"claude-(?:fable|mythos)|claude-opus-5-5",
            _SCHEMA._replace(thinking=Thinking.LEAST, temperature=False),
        ),
        (r"claude", _SCHEMA._replace(thinking=Thinking.OFF, temperature=False)),
        (r"amazon\.nova", _TOOL),
        (
            (
                r"amazon\.titan|cohere\.command-(?:text|light)|ai21\.j2|mistral-7b-instruct|"
                r"mixtral-8x7b"
            ),
            _PROMPT._replace(system=False),
        ),
        (r"mistral-(?:large|small)-24\d\d|pixtral", _TOOL),
        (r"mistral\.(?:mistral-large-3|ministral|magistral|voxtral|devstral)", _SCHEMA),
        (r"openai\.gpt-oss", _SCHEMA),
        (r"openai\.gpt", _SCHEMA._replace(temperature=False)),
        (
            r"qwen\.qwen3|deepseek\.v3|google\.gemma-3|nvidia\.nemotron|minimax|moonshot|zai\.",
            _SCHEMA,
        ),
        ("", _PROMPT),  # Llama, Cohere, AI21, DeepSeek R1: Converse cannot make these call a tool
    ),
    "openai": (
        (r"(?:^|/)gpt-(?:3|4)|chatgpt", ModelTraits(Mechanism.SCHEMA, new_limit=True)),
        (
            r"(?:^|/)gpt-5(?:-|$)",
            ModelTraits(Mechanism.SCHEMA, Thinking.LEAST, temperature=False, new_limit=True),
        ),
        (
            r"(?:^|/)gpt-(?:[5-9]|\d\d)",
            ModelTraits(Mechanism.SCHEMA, Thinking.OFF, temperature=False, new_limit=True),
        ),
        (r"(?:^|/)o\d", ModelTraits(Mechanism.SCHEMA, temperature=False, new_limit=True)),
        ("", ModelTraits(Mechanism.SCHEMA, new_limit=True)),
    ),
    "vllm": (("", _SCHEMA),),
    "gemini": (
        (r"gemini-[12](?:\.0|\.1|-|$)|gemini-1\.5|gemma", _SCHEMA),
        (r"gemini-2\.5-pro", _SCHEMA),
        (r"gemini-2\.5", _SCHEMA._replace(thinking=Thinking.OFF)),
        ("", _SCHEMA._replace(thinking=Thinking.LEAST, temperature=False)),
    ),
}

# vLLM, Ollama and gateways. Only OpenAI's reasoning models require max_completion_tokens, which
# Ollama ignores. Ollama's models are often aliased to the names of older OpenAI models.
_MODEL_TRAITS["compatible"] = (
    *(row for row in _MODEL_TRAITS["openai"] if not row[1].temperature),
    ("", _SCHEMA._replace(thinking=Thinking.OFF, template_options=True)),
)

_THINKING_WORDS = re.compile(r"think|reasoning|effort", re.IGNORECASE)
_SYSTEM_WORDS = re.compile(r"system|developer instruction", re.IGNORECASE)
_FIELD_PATH = re.compile(r"properties(?:[./\[]|', ?')\w+")
_WEAKER_MODE = {Mechanism.SCHEMA: Mechanism.JSON, Mechanism.JSON: Mechanism.PROMPT}
_WEAKER_TOOL = {
    Mechanism.SCHEMA: Mechanism.STRICT_TOOL,
    Mechanism.STRICT_TOOL: Mechanism.TOOL,
    Mechanism.TOOL: Mechanism.PROMPT,
}
# These providers have no JSON mode, and their structured output accepts only strict schemas.
TOOL_PROVIDERS = ("anthropic", "bedrock")


def traits_of(provider: str, model: str, *, compatible: bool = False) -> ModelTraits:
    """Return the request options for a model.

    `compatible` means that a third-party server implements the provider's protocol.
    """
    rows = _MODEL_TRAITS["compatible" if compatible and provider == "openai" else provider]
    return next(traits for pattern, traits in rows if not pattern or re.search(pattern, model))


def adapted(provider: str, traits: ModelTraits, message: str) -> ModelTraits | None:
    """Return the options to try after a request was rejected, or None if none are left.

    They omit the option that the error message names, or else have a weaker output format.
    """
    message = _FIELD_PATH.sub("", message)  # A field of the schema may be named like an option.
    if rejects_output_limit(message):
        return None
    if traits.temperature and "temperature" in message:
        return traits._replace(temperature=False)
    if provider == "openai" and (
        "max_completion_tokens" in message
        or ("max_tokens" in message and "not supported" in message)
    ):
        return traits._replace(new_limit=not traits.new_limit)
    if (
        traits.template_options
        and traits.ran_out_thinking
        and ("chat_template_kwargs" in message or "enable_thinking" in message)
    ):
        return traits._replace(template_options=False)
    if traits.thinking is not Thinking.AS_IS and _THINKING_WORDS.search(message):
        return traits._replace(
            thinking=Thinking.LEAST if traits.thinking is Thinking.OFF else Thinking.AS_IS
        )
    if traits.system and _SYSTEM_WORDS.search(message):
        return traits._replace(system=False)
    if traits.string_formats:
        return traits._replace(string_formats=False)
    weaker = (_WEAKER_TOOL if provider in TOOL_PROVIDERS else _WEAKER_MODE).get(traits.mechanism)
    return None if weaker is None else traits._replace(mechanism=weaker)


def bills_search_per_prompt(model: str) -> bool:
    """Return True if a model's web searches cost the same for any number of queries."""
    return "gemini-2" in model


_BEDROCK_ID = re.compile(
    r"(?:[a-z-]+\.)?(?P<unrouted>(?:ai21|amazon|anthropic|cohere|deepseek|google|meta|mistral|"
    r"openai|qwen|writer)\.(?P<name>[a-z].*?)(?:-v\d+(?::\d+)?)?)"
)
_DATE_SUFFIX = re.compile(r"[-@](?:\d{4}-\d{2}-\d{2}|\d{8}|[01]\d[0-3]\d|00\d|latest)$")


def model_keys(provider: str, models: list[str]) -> Iterator[str]:
    """Yield the keys under which a user may have listed a model, most specific first."""
    names = [*models, *(model.rpartition("/")[2] for model in models)]
    for found in [_BEDROCK_ID.fullmatch(name) for name in names]:
        names += found.group("unrouted", "name") if found else ()
    for name in dict.fromkeys([*names, *(_DATE_SUFFIX.sub("", name) for name in names)]):
        yield f"{provider}:{name}"
        yield name
