"""The options with which a batch command runs a prompt instead of a pipeline."""

from __future__ import annotations

import functools
import json
import os
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from agentraft_ray._cli.options import Command
from agentraft_ray._providers.registry import split_model
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Pipeline, Step, Vote

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


class PromptJob(NamedTuple):
    """The arguments of one `llm` step, as JSON data."""

    template: str
    schema: dict[str, Any] | None
    models: list[str]
    options: dict[str, Any]

    @property
    def output(self) -> Any:
        """The type or the schema of the reply."""
        return str if self.schema is None else self.schema

    @property
    def pipeline(self) -> Pipeline:
        """The pipeline with that step."""
        from agentraft_ray._prompts.step import llm  # noqa: PLC0415 - slow import

        options = dict(self.options)
        if "engine" in options:
            options["engine"] = _engine_options(options["engine"])
        answer = llm(self.template, output=self.output, **options)
        vote = Vote(voters=self.models) if len(self.models) > 1 else None
        return Pipeline([Step("answer", answer, vote=vote)], name="prompt")

    @property
    def has_same_servers(self) -> bool:
        """False if this process's variables redirect a model that used its default server."""
        stored = self.options["base_url"] or {}
        return isinstance(stored, str) or _urls_in_environment(self.models).keys() <= stored.keys()


def prompt_options(command: Command) -> Command:
    """Add the options of a prompt, and pass a `PromptJob` or None to the command as `prompt`."""

    @click.option(
        "--prompt",
        type=_FILE,
        help="A prompt to run instead of a pipeline. {name} is a column, and {file} a document.",
    )
    @click.option("--schema", type=_FILE, help="The JSON Schema of the reply (default: text).")
    @click.option(
        "--model",
        "models",
        multiple=True,
        metavar="PROVIDER:NAME",
        help="The model for --prompt. Repeat it to let several models vote.",
    )
    @click.option("--base-url", help="The URL of a compatible server for --model.")
    @click.option("--max-tokens", type=click.IntRange(1), help="The limit on a reply's tokens.")
    @click.option(
        "--engine",
        metavar="JSON",
        help='The server settings of vllm: models, such as {"gpus": 0.5}.',
    )
    @functools.wraps(command)
    def with_prompt(*args: Any, prompt: Path | None, schema: Path | None, **kwargs: Any) -> Any:
        given = {name: kwargs.pop(name) for name in ("models", "base_url", "max_tokens", "engine")}
        options = {name: value for name, value in given.items() if value not in (None, ())}
        if (prompt or schema or options) and not (prompt and "models" in options):
            raise click.UsageError("A prompt needs both --prompt and --model.")
        return command(*args, prompt=prompt and _job(prompt, schema, options), **kwargs)

    return with_prompt


def _engine_options(text: str) -> dict[str, Any]:
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise InvalidConfig(f"--engine must be a JSON object of settings: {error}") from None


def _urls_in_environment(models: list[str]) -> dict[str, str]:
    from agentraft_ray._providers import base_url_in  # noqa: PLC0415

    return {
        model: url for model in models if (url := base_url_in(split_model(model)[0], os.environ))
    }


def _job(prompt: Path, schema: Path | None, options: dict[str, Any]) -> PromptJob:
    try:
        template = prompt.read_text("utf-8-sig")
        output = None if schema is None else {**json.loads(schema.read_bytes())}
    except (ValueError, TypeError) as error:
        raise InvalidConfig(
            f"--prompt must be UTF-8 text, and --schema must be a JSON object: {error}"
        ) from None
    models = list(options.pop("models"))
    # A cluster's workers may lack the variable, and would send the rows to the provider instead.
    urls = _urls_in_environment(models)
    defaults: dict[str, Any] = {"base_url": urls}
    if len(models) == 1:
        defaults = {"model": models[0], "base_url": urls.get(models[0])}
    return PromptJob(template, output, models, defaults | options)
