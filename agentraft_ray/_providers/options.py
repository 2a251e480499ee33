"""The providers' own request options of an `llm` step or a judge."""

import json
from collections.abc import Collection, Mapping
from typing import Any

from agentraft_ray._providers.base import merge_options
from agentraft_ray._providers.registry import STEP_PROVIDERS, VLLM, split_model
from agentraft_ray.errors import InvalidConfig

# The paths of the fields that `llm` controls, in lower case and without underscores.
_RESERVED = {
    path: advice
    for advice, paths in {
        "Pass max_tokens=.": (
            "maxtokens maxcompletiontokens maxoutputtokens inferenceconfig.maxtokens"
        ),
        "Pass model=.": "model modelid",
        "Pass the prompt and system=.": "messages contents system systeminstruction",
        "Pass output=.": (
            "responseformat responseschema responsejsonschema responsemimetype "
            "outputconfig.format outputconfig.textformat"
        ),
        "Use an agent for tools.": "tools toolchoice toolconfig",
        "The step needs one whole reply.": "n candidatecount",
        "Put the query into base_url.": "extraquery",
    }.items()
    for path in paths.split()
}


class RequestOptions:
    """The `options` argument of `llm` and `LLMVerifier`.

    Attributes:
        entries: The options by ``provider:name`` or provider, or under "" for all models.
    """

    def __init__(self, given: Mapping[str, Any] | None) -> None:
        try:
            options = json.loads(json.dumps({**(given or {})}))
        except (TypeError, ValueError) as error:
            raise InvalidConfig(f"options must be a dict of JSON values: {error}.") from None
        is_keyed = any(name in STEP_PROVIDERS or ":" in name for name in options)
        self.entries: dict[str, Any] = options if is_keyed or not options else {"": options}
        for entry, fields in self.entries.items():
            if not isinstance(fields, dict):
                raise InvalidConfig(
                    f"options[{entry!r}] must be a dict, got {fields!r:.100}. Put each option "
                    "under its model or provider."
                )
            fields.update(fields.pop("extra_body", None) or {})

    @property
    def versioned(self) -> dict[str, dict[str, Any]]:
        """The `entries` with only the options that can change a reply."""
        return {
            entry: kept
            for entry, fields in self.entries.items()
            if (kept := {name: value for name, value in fields.items() if name != "stream"})
        }

    def json_of(self, model: str) -> str:
        """Return a model's options, which extend its provider's. Raises InvalidConfig."""
        provider = split_model(model)[0]
        options = dict[str, Any]()
        for entry in ("", provider, model):
            options = merge_options(options, self.entries.get(entry, {}))
        if not isinstance(is_streamed := options.get("stream", False), bool):
            raise InvalidConfig(f"options['stream'] must be a bool, got {is_streamed!r:.100}.")
        if is_streamed and provider == VLLM:
            raise InvalidConfig(
                f"options must not contain 'stream' for {model!r}, whose server has no gateway. "
                "For the step's other models, pass a dict by provider."
            )
        for name, value in options.items():
            if (provider, name) == ("bedrock", "system") and isinstance(value, list):
                continue
            inner = [f"{name}.{key}" for key in value] if isinstance(value, dict) else []
            for path in (name, *inner):
                if advice := _RESERVED.get(path.replace("_", "").lower()):
                    raise InvalidConfig(f"options must not contain {path!r}. {advice}")
        return json.dumps(options)

    def check(self, models: Collection[str]) -> None:
        """Raise InvalidConfig if an option would be ignored, or reach another provider."""
        for entry in filter(None, self.entries):
            check_entry("options", entry, models)
        if "" in self.entries and len({split_model(model)[0] for model in models}) > 1:
            raise InvalidConfig(
                "options must be a dict by model or provider for several providers, got one set "
                "of options. Write options={'openai': {...}}."
            )


def check_entry(argument: str, entry: str, models: Collection[str]) -> None:
    """Raise InvalidConfig if an entry of a dict by model applies to none of the models."""
    if not any(entry in (model, model.partition(":")[0]) for model in models):
        raise InvalidConfig(
            f"Each entry of {argument} must name one of the models "
            f"({', '.join(sorted(set(models)))}) or its provider, got {entry!r}. Correct or remove "
            "the entry."
        )


def thinking_budget(options: Mapping[str, Any]) -> int:
    """Return Claude's budget for thinking, which the output limit must exceed, or 0."""
    thinking = options.get("additionalModelRequestFields", options).get("thinking")
    return int(thinking.get("budget_tokens", 0)) if isinstance(thinking, Mapping) else 0


def version_of(entries: Mapping[str, Any]) -> str | None:
    """Return `RequestOptions.versioned` as JSON, or None if there are no such options."""
    return json.dumps(entries, sort_keys=True) if entries else None


def sets_safety(options: object) -> bool:
    """Return whether the user's options, at any depth, have Gemini's safety settings."""
    if not isinstance(options, Mapping):
        return False
    has_settings = "safety_settings" in options or "safetySettings" in options
    return has_settings or any(map(sets_safety, options.values()))
