"""The options with which a batch command runs a prompt instead of a pipeline.

A batch does not store the `command`, `server_args` and `ray_options` of `--engine`, which can run a
program. With one of these, `batch run`, `batch retry` and `batch audit --all-voters` need
`--engine` again. The review inbox then calls no model, and leaves retries to the next `batch run`.
With `server_args`, it leaves all decisions to that command, and every audit of known answers needs
`--engine` too.
"""

import functools
import json
import os
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from agentraft_ray._cli.options import Command
from agentraft_ray._providers.registry import VLLM, split_model
from agentraft_ray._serving.settings import PROGRAM_OPTIONS
from agentraft_ray._util.text_files import read_text_file
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Pipeline, Step, Vote
from agentraft_ray.pipeline._prompt import TRAINED, may_abstain

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_STORED_OPTIONS = ("base_url", "engine", "max_tokens", "min_probability", "model", "stream")


class PromptJob(NamedTuple):
    """The arguments of one `llm` step, as JSON data.

    `folders` are the addresses of models that were folders when the job was created.
    """

    template: str
    schema: dict[str, Any] | None
    models: list[str]
    options: dict[str, Any]
    folders: list[str]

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
        if options.pop("stream", False):
            streamed = [model for model in self.models if not may_abstain(model)]
            options["options"] = {model: {"stream": True} for model in streamed}
        answer = llm(self.template, output=self.output, **options)
        stages = [[model] for model in self.models if may_abstain(model)]
        stages += filter(None, [[model for model in self.models if not may_abstain(model)]])
        vote = Vote(voters=stages) if len(self.models) > 1 else None
        return Pipeline([Step("answer", answer, vote=vote)], name="prompt")

    @property
    def has_same_servers(self) -> bool:
        """False if this process's variables redirect a model that used its default server."""
        stored = self.options["base_url"] or {}
        return isinstance(stored, str) or _urls_in_environment(self.models).keys() <= stored.keys()

    @property
    def withheld(self) -> list[str]:
        """The names of the server settings whose values `for_storage` has removed."""
        groups = _groups_of(_engine_options(self.options.get("engine", "{}")))
        return [name for name in PROGRAM_OPTIONS if any(it.get(name, "") is None for it in groups)]

    def for_storage(self) -> PromptJob:
        """Return the job without the values that could run a program in the process that reads it.

        Anyone who can write to the store can forge a job, so readers call this too.
        """
        options = {name: value for name, value in self.options.items() if name in _STORED_OPTIONS}
        if "engine" in options:
            engine = _engine_options(options["engine"])
            for settings in _groups_of(engine):
                settings.update(dict.fromkeys(settings.keys() & PROGRAM_OPTIONS))
            options["engine"] = json.dumps(engine)
        return self._replace(options=options)

    def with_engine(self, engine: str | None) -> PromptJob:
        """Return a stored job with the value of --engine, which it needs if it is incomplete."""
        if engine is not None:
            return self._replace(options=self.options | {"engine": engine})
        if self.withheld:
            raise InvalidConfig(
                f"The stored prompt lacks the server's {' and '.join(self.withheld)}, because such "
                "settings can run a program. Pass --engine again, with all of its settings."
            )
        return self


engine_option = click.option(
    "--engine",
    metavar="JSON",
    help='The server settings of vllm: models, such as {"gpus": 0.5}.',
)


def prompt_options(command: Command) -> Command:
    """Add the options of a prompt, and pass a `PromptJob` or None to the command as `prompt`.

    The command also receives `engine`, which can complete a stored prompt.
    """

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
        help="The model for --prompt. Repeat it to let several models vote. A trained: classifier "
        "answers first, if it is sure.",
    )
    @click.option("--base-url", help="The URL of a compatible server for --model.")
    @click.option("--max-tokens", type=click.IntRange(1), help="The limit on a reply's tokens.")
    @click.option(
        "--stream",
        is_flag=True,
        default=None,
        help="Stream the replies, for a gateway that closes silent connections.",
    )
    @click.option(
        "--min-probability",
        type=click.FloatRange(0, 1),
        help="The probability below which a model that answers first abstains.",
    )
    @engine_option
    @functools.wraps(command)
    def with_prompt(*args: Any, prompt: Path | None, schema: Path | None, **kwargs: Any) -> Any:
        names = ("models", "base_url", "max_tokens", "stream", "min_probability", "engine")
        given = {name: kwargs.pop(name) for name in names}
        options = {name: value for name, value in given.items() if value not in (None, ())}
        if (prompt or schema or options.keys() - {"engine"}) and not (
            prompt and "models" in options
        ):
            raise click.UsageError("A prompt needs both --prompt and --model.")
        job = prompt and _job(prompt, schema, options)
        return command(*args, prompt=job, engine=given["engine"], **kwargs)

    return with_prompt


def _engine_options(text: str) -> dict[str, Any]:
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise InvalidConfig(f"--engine must be a JSON object of settings: {error}") from None


def _groups_of(engine: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the dicts that may hold settings: the whole value, and its entries by model."""
    return [engine, *(value for value in engine.values() if isinstance(value, dict))]


def _urls_in_environment(models: list[str]) -> dict[str, str]:
    from agentraft_ray._providers import base_url_in  # noqa: PLC0415

    return {
        model: url for model in models if (url := base_url_in(split_model(model)[0], os.environ))
    }


def _read_schema(path: Path) -> dict[str, Any]:
    text = read_text_file(path)
    try:
        return {**json.loads(text)}
    except (ValueError, TypeError, RecursionError) as error:
        raise InvalidConfig(f"--schema must be a JSON object, but {path} is not: {error}") from None


def _job(prompt: Path, schema: Path | None, options: dict[str, Any]) -> PromptJob:
    template = read_text_file(prompt)
    output = None if schema is None else _read_schema(schema)
    models = list(options.pop("models"))
    # A cluster's workers may lack the variable, and would send the rows to the provider instead.
    urls = _urls_in_environment(models)
    defaults: dict[str, Any] = {"base_url": urls}
    hosted = [model for model in models if not model.startswith(f"{TRAINED}:")]
    if len(hosted) == 1:
        defaults["base_url"] = urls.get(hosted[0])
    if len(models) == 1:
        defaults["model"] = models[0]
    parts = [model.partition(":") for model in models]
    addresses = [address for kind, _, address in parts if kind in (VLLM, TRAINED)]
    folders = [address for address in addresses if Path(address).is_dir()]
    return PromptJob(template, output, models, defaults | options, folders)
