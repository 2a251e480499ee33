"""The one table of models: the default one of each provider, and how to ask each kind of model. No
model is named anywhere else.

A model that is not in the table is asked like its newest relatives; where its server answers 400
and says what it does not know, that is left out from then on (`adapted`).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

__all__ = [
    "BEDROCK_ID",
    "DEFAULT_MODELS",
    "Mechanism",
    "ModelTraits",
    "Thinking",
    "accepts_temperature",
    "adapted",
    "model_keys",
    "traits_of",
]

# Small, cheap models: a verdict is a short text. Named by what their providers list as current in
# November 2026.
DEFAULT_MODELS: dict[str, str] = {
    "bedrock": "global.anthropic.claude-haiku-4-5-20251001-v1:0",
    "openai": "gpt-6-luna",
    "anthropic": "claude-haiku-5-5",
    "gemini": "gemini-3.5-flash-lite",
}
"""Provider name -> the model that is used when none is named."""


class Mechanism(str, Enum):
    """How a model is held to the form of a verdict, strictest first."""

    SCHEMA = "schema"  # the provider's own mode for a JSON schema
    STRICT_TOOL = "strict_tool"  # a tool that must be called, whose arguments the provider checks
    TOOL = "tool"  # a tool that must be called
    JSON = "json"  # some JSON object
    PROMPT = "prompt"  # asked for in words; the reply is parsed


class Thinking(str, Enum):
    """What is done about a model's thinking, which would use up the tokens of a verdict."""

    AS_IS = "as_is"  # it has none, or does not take a setting
    OFF = "off"
    LEAST = "least"  # it cannot be switched off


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
    """

    mechanism: Mechanism
    thinking: Thinking = Thinking.AS_IS
    temperature: bool = True
    system: bool = True
    new_limit: bool = False
    ran_out_thinking: bool = False
    template_options: bool = False

    @property
    def needs_thinking_tokens(self) -> bool:
        """Whether the output limit must include tokens for thinking."""
        return self.thinking is Thinking.LEAST or self.ran_out_thinking


_SCHEMA = ModelTraits(Mechanism.SCHEMA)
_STRICT_TOOL = ModelTraits(Mechanism.STRICT_TOOL)
_TOOL = ModelTraits(Mechanism.TOOL)
_PROMPT = ModelTraits(Mechanism.PROMPT)

# Provider -> (what the id contains, traits); the first that matches counts, "" matches all. Newer
# models answer 400 to a temperature, or ignore it.
_MANNERS: dict[str, tuple[tuple[str, ModelTraits], ...]] = {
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
    "gemini": (
        (r"gemini-[12](?:\.0|\.1|-|$)|gemini-1\.5|gemma", _SCHEMA),
        (r"gemini-2\.5-pro", _SCHEMA),
        (r"gemini-2\.5", _SCHEMA._replace(thinking=Thinking.OFF)),
        ("", _SCHEMA._replace(thinking=Thinking.LEAST, temperature=False)),
    ),
}

# vLLM, Ollama and gateways. Only OpenAI's reasoning models require max_completion_tokens, which
# Ollama ignores. Ollama's models are often aliased to the names of older OpenAI models.
_MANNERS["compatible"] = (
    *(row for row in _MANNERS["openai"] if not row[1].temperature),
    ("", _SCHEMA._replace(thinking=Thinking.OFF, template_options=True)),
)

# What a 400 speaks of -> what is left out.
_FORMAT_WORDS = re.compile(
    r"response_?format|json_?schema|output_?(?:config|format)|text_?format|structured.?output|"
    r"guided|response_?mime",
    re.IGNORECASE,
)
_TOOL_WORDS = re.compile(r"tool", re.IGNORECASE)
_THINKING_WORDS = re.compile(r"think|reasoning|effort", re.IGNORECASE)
_LESS_STRICT: dict[str, dict[Mechanism, Mechanism]] = {
    "openai": {Mechanism.SCHEMA: Mechanism.JSON, Mechanism.JSON: Mechanism.PROMPT},
    "gemini": {Mechanism.SCHEMA: Mechanism.JSON, Mechanism.JSON: Mechanism.PROMPT},
    "anthropic": {
        Mechanism.SCHEMA: Mechanism.STRICT_TOOL,
        Mechanism.STRICT_TOOL: Mechanism.TOOL,
        Mechanism.TOOL: Mechanism.PROMPT,
    },
    "bedrock": {
        Mechanism.SCHEMA: Mechanism.STRICT_TOOL,
        Mechanism.STRICT_TOOL: Mechanism.TOOL,
        Mechanism.TOOL: Mechanism.PROMPT,
    },
}


def traits_of(provider: str, model: str, *, compatible: bool = False) -> ModelTraits:
    """How a model is asked, by the table. `compatible`: another service serves it over the
    provider's protocol.
    """
    rows = _MANNERS["compatible" if compatible and provider == "openai" else provider]
    return next(traits for pattern, traits in rows if not pattern or re.search(pattern, model))


def adapted(provider: str, traits: ModelTraits, said: str) -> ModelTraits | None:
    """Other traits after a server has answered 400 with `said`: without what it does not know. None
    where it speaks of none of it.
    """
    if traits.temperature and "temperature" in said:
        return traits._replace(temperature=False)
    if "max_completion_tokens" in said or ("max_tokens" in said and "not supported" in said):
        return traits._replace(new_limit=not traits.new_limit) if provider == "openai" else None
    if (
        traits.template_options
        and traits.ran_out_thinking
        and ("chat_template_kwargs" in said or "enable_thinking" in said)
    ):
        return traits._replace(template_options=False)
    if traits.thinking is not Thinking.AS_IS and _THINKING_WORDS.search(said):
        return traits._replace(
            thinking=Thinking.LEAST if traits.thinking is Thinking.OFF else Thinking.AS_IS
        )
    is_about_form = _FORMAT_WORDS.search(said) or (
        traits.mechanism in (Mechanism.STRICT_TOOL, Mechanism.TOOL) and _TOOL_WORDS.search(said)
    )
    weaker = _LESS_STRICT[provider].get(traits.mechanism)
    if is_about_form and weaker is not None:
        return traits._replace(mechanism=weaker)
    if traits.system and "system" in said.lower():
        return traits._replace(system=False)
    return None


def accepts_temperature(provider: str, model: str) -> bool:
    """Whether the table has the model take a temperature."""
    return traits_of(provider, model).temperature


BEDROCK_ID = re.compile(
    r"(?:[a-z-]+\.)?(?P<unrouted>(?:ai21|amazon|anthropic|cohere|deepseek|google|meta|mistral|"
    r"openai|qwen|writer)\.(?P<name>[a-z].*?)(?:-v\d+(?::\d+)?)?)"
)
_DATE_SUFFIX = re.compile(r"[-@](?:\d{4}-\d{2}-\d{2}|\d{8}|[01]\d[0-3]\d|00\d|latest)$")


def model_keys(provider: str, models: list[str]) -> Iterator[str]:
    """Yield the keys under which a user may have listed a model, most specific first."""
    names = [*models, *(model.rpartition("/")[2] for model in models)]
    for found in [BEDROCK_ID.fullmatch(name) for name in names]:
        names += found.group("unrouted", "name") if found else ()
    for name in dict.fromkeys([*names, *(_DATE_SUFFIX.sub("", name) for name in names)]):
        yield f"{provider}:{name}"
        yield name
