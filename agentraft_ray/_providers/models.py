"""The request options that a model needs, and the names under which users list it.

`registry.py` has the first options for each model. If its server rejects a request,
`adapt_traits` selects the options to try next.
"""

import re
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

from agentraft_ray._providers.output_limits import rejects_output_limit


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
    LEAST = "least"  # the API's lowest level, for models whose reasoning cannot be turned off
    LOW = "low"  # the next level, for the models of OpenAI and Google that reject "minimal"


class CacheMark(NamedTuple):
    """The end of a prompt's start that the provider should cache.

    Attributes:
        part: 0 for the system prompt, or the number (from 1) of a part of the user's message.
        end: The offset in that part's text. A file is marked as a whole.
    """

    part: int
    end: int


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
        accepts_marks: Whether the model accepts marks for its prompt cache.
        marks: The marks of one request. They are never remembered for the model.
        top_k: Whether a compatible server may accept ``top_k``.
    """

    mechanism: Mechanism
    thinking: Thinking = Thinking.AS_IS
    temperature: bool = True
    system: bool = True
    new_limit: bool = False
    ran_out_thinking: bool = False
    template_options: bool = False
    string_formats: bool = False
    accepts_marks: bool = False
    marks: tuple[CacheMark, ...] = ()
    top_k: bool = True


class FileLimits(NamedTuple):
    """The limits on the files of one request. Sizes apply before base64 adds a third."""

    total_bytes: int = 50_000_000
    pages: int = 1_000
    images: int = 500
    pdfs: int = 1_000


_THINKING_WORDS = re.compile(r"think|reasoning|effort", re.IGNORECASE)
# A server that repeats the request has "role" as a key.
_ROLE_WORDS = re.compile(
    r"""system|developer instruction|\broles?\b(?![\\'"]*:)|must alternate""", re.IGNORECASE
)
_FIELD_PATH = re.compile(r"properties(?:[./\[]|', ?')\w+")
_WEAKER_MODE = {Mechanism.SCHEMA: Mechanism.JSON, Mechanism.JSON: Mechanism.PROMPT}
_WEAKER_TOOL = {
    Mechanism.SCHEMA: Mechanism.STRICT_TOOL,
    Mechanism.STRICT_TOOL: Mechanism.TOOL,
    Mechanism.TOOL: Mechanism.PROMPT,
}
TOOL_APIS = ("anthropic", "converse")
"""The APIs that have no JSON mode, and whose structured output accepts only strict schemas."""


def adapt_traits(api: str, traits: ModelTraits, message: str) -> ModelTraits | None:
    """Return the options to try after a request was rejected, or None if none are left.

    They omit the option that the error message names, or else the marks for the prompt cache, or
    else have a weaker output format.
    """
    message = _FIELD_PATH.sub("", message)  # A field of the schema may be named like an option.
    if rejects_output_limit(message):
        return None
    # OpenAI's requests always select the mode of the cache.
    is_marked = bool(traits.marks) or (traits.accepts_marks and api == "openai_chat")
    if is_marked and "cach" in message.lower():
        return without_marks(traits)
    if traits.top_k and "top_k" in message:
        return traits._replace(top_k=False)
    if traits.temperature and "temperature" in message:
        return traits._replace(temperature=False)
    if api == "openai_chat" and (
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
        return traits._replace(thinking=_next_thinking(api, traits.thinking))
    if is_marked:  # A gateway may reject the blocks that carry the marks, without naming them.
        return without_marks(traits)
    if traits.system and _ROLE_WORDS.search(message):
        return traits._replace(system=False)
    if traits.string_formats:
        return traits._replace(string_formats=False)
    weaker = (_WEAKER_TOOL if api in TOOL_APIS else _WEAKER_MODE).get(traits.mechanism)
    return None if weaker is None else traits._replace(mechanism=weaker)


def _next_thinking(api: str, rejected: Thinking) -> Thinking:
    """Return the next setting to try. Without any, a model reasons at its default level."""
    if rejected is Thinking.OFF:
        return Thinking.LEAST
    if rejected is Thinking.LEAST and api in ("openai_chat", "gemini"):
        return Thinking.LOW
    return Thinking.AS_IS


def without_marks(traits: ModelTraits) -> ModelTraits:
    """Return the options for a server that rejects marks for the prompt cache."""
    return traits._replace(accepts_marks=False, marks=())


def lacks_thinking_levels(model: str) -> bool:
    """Return True for a model of Google that takes a thinking budget instead of a level."""
    return "gemini-2.5" in model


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
