"""Options that several commands share: the store, the output format and run settings."""

import asyncio
import contextlib
import functools
import os
import re
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import MISSING, asdict, dataclass, fields
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.basics import given_store_options, store_parameters
from agentraft_ray._cli.output import Printer
from agentraft_ray._core.log.inherited_decisions import DISCARDABLE
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._core.compiler.compiled_pipeline import RunSettings
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.checkpoint import CheckpointStore
    from agentraft_ray.client import Client

__all__ = [
    "Command",
    "Duration",
    "PointInTime",
    "RunOptions",
    "applicable_options",
    "by_option",
    "check_outputs",
    "cluster_option",
    "discard_option",
    "fresh_option",
    "given_store_options",
    "impatient",
    "input_options",
    "json_option",
    "open_client",
    "pair",
    "pipeline_option",
    "quiet_option",
    "run_options",
    "store_options",
    "store_parameters",
    "undone_option",
    "verifier_option",
    "with_client",
]

Command = Callable[..., Any]

_UNITS = {"s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_READ_WAIT_S = 3.0
_SETTABLE = (
    "failure_threshold",
    "cooldown_seconds",
    "on_breaker_open",
    "outage_timeout_s",
    "on_undecided",
    "require_model",
    "keep_rejected",
)


def store_suffix() -> str:
    """Return the given store options as text, so that a suggested command uses the same store."""
    return "".join(
        f" --{name} {shlex.quote(value)}" for name, value in given_store_options().items()
    )


def store_options(command: Command) -> Command:
    """Also accept the store's options after a command, and pass the settings as `deployment`."""

    @functools.wraps(command)
    def with_deployment(*args: Any, **kwargs: Any) -> Any:
        from agentraft_ray._settings import create_settings  # noqa: PLC0415 - slow import

        given = given_store_options()
        if "config" in given:
            os.environ["AGENTRAFT_CONFIG"] = given.pop("config")
        _reject_password(given.get("store", ""))
        return command(*args, deployment=create_settings(**given), **kwargs)

    vars(with_deployment).setdefault("__click_params__", []).extend(store_parameters(hidden=True))
    return with_deployment


def _reject_password(url: str) -> None:
    from agentraft_ray.checkpoint.redis._url import redact  # noqa: PLC0415

    if redact(url) != url:
        raise click.UsageError(
            "--store must not contain a password, because other users can see it in the process "
            "list. Set AGENTRAFT_STORE, or put store = ... in a private file and pass that file "
            "with --config."
        )


def json_option(command: Command) -> Command:
    """Add ``--json``, and pass the matching `Printer` to the command as `printer`."""

    @click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
    @functools.wraps(command)
    def with_printer(*args: Any, as_json: bool, **kwargs: Any) -> Any:
        return command(*args, printer=Printer(as_json), **kwargs)

    return with_printer


cluster_option = click.option(
    "--cluster/--no-cluster",
    "on_cluster",
    default=lambda: bool(os.environ.get("RAY_ADDRESS")),
    help="Run on Ray (default if RAY_ADDRESS is set) or in this process.",
)
quiet_option = click.option("--quiet", is_flag=True, help="Do not show progress.")
pipeline_option = click.option(
    "--pipeline",
    default="",
    metavar="PIPELINE",
    help="The pipeline, as for `run` (default: the one that the store has recorded).",
)
verifier_option = click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="The verifier (default: as recorded or configured, else the default of `wrap`).",
)
discard_option = click.option(
    "--discard",
    type=click.Choice(DISCARDABLE),
    multiple=True,
    help="Draw the samples of votes again, or ignore the decisions of reviewers. An error bound "
    "does not cover the result.",
)
undone_option = click.option(
    "--undone",
    multiple=True,
    metavar="EFFECT",
    help="The id or unique name of an effect that you have reversed. The steps that received it "
    "run again, and may repeat it.",
)
fresh_option = click.option(
    "--fresh",
    is_flag=True,
    help="Do not replay the failed step's recorded calls. Its effects still do not run again.",
)


def by_option(command: Command) -> Command:
    """Add ``--by``, the reviewer's name that is recorded in the log."""
    return click.option(
        "--by",
        default=lambda: os.environ.get("USER", ""),
        help="The name to record in the log for this decision (default: $USER).",
    )(command)


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The run settings that were given as options, keyed by the parameter names of `wrap`."""

    given: Mapping[str, Any]

    def over(self, base: RunSettings) -> RunSettings:
        """Return `base`, overridden by the command-line options. Raises InvalidConfig."""
        from agentraft_ray.cluster._pipeline_references import with_settings  # noqa: PLC0415 - slow import
        from agentraft_ray.limits import Price, RateLimit  # noqa: PLC0415

        tables = {
            "prices": _with_fields(
                base.prices, self.given.get("prices", ()), Price, float, "--price"
            ),
            "rate_limits": _with_fields(
                base.rate_limits, self.given.get("rate_limits", ()), RateLimit, int, "--rate-limit"
            ),
        }
        return with_settings(base, {**self.given, **tables})


def _with_fields(
    table: Mapping[str, Any], options: Sequence[str], kind: type, number: type, flag: str
) -> dict[str, Any]:
    """Return a dict of dataclasses with the ``NAME.FIELD=N`` options applied."""
    entries = {name: asdict(entry) for name, entry in table.items()}
    known = fields(kind)
    names = [field.name for field in known]
    for option in options:
        key, _, value = option.rpartition("=")
        name, _, field = key.rpartition(".")
        if not name or field not in names:
            raise click.UsageError(
                f"{flag} must be NAME.FIELD=N with one of the fields {', '.join(names)}, got "
                f"{option!r}."
            )
        try:
            entries.setdefault(name, {})[field] = number(value)
        except ValueError:
            raise click.UsageError(
                f"{flag} {key} must be {'an integer' if number is int else 'a number'}, got "
                f"{value!r}."
            ) from None
    for name, entry in entries.items():
        if missing := [
            field.name for field in known if field.default is MISSING and field.name not in entry
        ]:
            raise click.UsageError(f"{flag} must also set {name}.{missing[0]}.")
    return {name: kind(**entry) for name, entry in entries.items()}


def run_options(command: Command, budget_flag: str = "--budget") -> Command:
    """Add the options for run settings, and pass them as `settings`, a `RunOptions`."""

    @click.option(
        "--max-retries",
        type=click.IntRange(0),
        help="Retries per step (default 2; more than 3 is not recommended).",
    )
    @click.option(
        budget_flag,
        "budget",
        multiple=True,
        metavar="NAME=N",
        callback=lambda _, __, given: dict(map(pair, given)),
        help=(
            "A limit for each run: attempts, tokens, usd, seconds, reserve_tokens or reserve_usd. "
            "May be repeated."
        ),
    )
    @click.option(
        "--rate-limit",
        "rate_limits",
        multiple=True,
        metavar="NAME.FIELD=N",
        help=(
            "A rate limit, such as openai.requests_per_minute=600. The other fields are "
            "tokens_per_minute and max_concurrency."
        ),
    )
    @click.option(
        "--price",
        "prices",
        multiple=True,
        metavar="MODEL.FIELD=USD",
        help=(
            "The price of a million tokens, such as my-model.input=0.15. The other fields are "
            "output, cached_input and cache_write."
        ),
    )
    @click.option(
        "--set",
        "others",
        multiple=True,
        metavar="NAME=VALUE",
        help=f"Another argument of `wrap`: {', '.join(_SETTABLE)}. May be repeated.",
    )
    @functools.wraps(command)
    def with_settings(
        *args: Any, max_retries: int | None, others: tuple[str, ...], **kwargs: Any
    ) -> Any:
        given = {name: _setting(name, text) for name, text in map(pair, others)}
        if max_retries is not None:
            given["max_retries"] = max_retries
        given |= {
            name: value
            for name in ("budget", "prices", "rate_limits")
            if (value := kwargs.pop(name))
        }
        return command(*args, settings=RunOptions(given), **kwargs)

    return with_settings


def _setting(name: str, text: str) -> Any:
    """Convert the value of a `--set` option, as in a pipeline's entry in agentraft.toml."""
    from pydantic import ValidationError  # noqa: PLC0415 - slow import

    from agentraft_ray.serve.settings import PipelineSettings  # noqa: PLC0415

    if name not in _SETTABLE:
        raise click.UsageError(f"--set must name one of {', '.join(_SETTABLE)}, got {name!r}.")
    try:
        return getattr(PipelineSettings.model_validate({"path": "", name: text}), name)
    except ValidationError as error:
        raise click.UsageError(f"--set {name}: {error.errors()[0]['msg']}, got {text!r}.") from None


def impatient(deployment: ClusterSettings) -> ClusterSettings:
    """Return the settings for a command that gives up quickly on an unresponsive store."""
    return deployment.model_copy(update={"store_wait_s": _READ_WAIT_S})


@asynccontextmanager
async def open_client(
    deployment: ClusterSettings, *, follows: bool = False, needs_data: bool = True
) -> AsyncIterator[Client]:
    """Yield an open client for the configured store.

    If `follows` is true, the client waits for an unavailable store as long as a run would.
    Otherwise it gives up quickly.

    Raises:
        InvalidConfig: A setting is invalid.
        StoreUnavailable: The store does not respond.
        DurabilityUnverified: The store does not provide the required durability.
    """
    from agentraft_ray._settings import create_cipher, create_store  # noqa: PLC0415
    from agentraft_ray.checkpoint import InMemoryCheckpointStore  # noqa: PLC0415
    from agentraft_ray.checkpoint.directories import data_directory  # noqa: PLC0415
    from agentraft_ray.client import Client  # noqa: PLC0415

    directory = data_directory(deployment.directory) if deployment.store == "embedded" else None
    # A read-only command must not create the data directory.
    store: CheckpointStore
    if directory is None or directory.is_dir():
        store = create_store(deployment if follows else impatient(deployment))
    else:
        if needs_data:
            click.echo(
                f"There is no store in {directory}. If your runs are elsewhere, change to their "
                "project's directory, or pass --directory or --store.",
                err=True,
            )
        store = InMemoryCheckpointStore()
    client = Client(store, create_cipher(deployment), lease_ttl_s=deployment.lease_ttl_s)
    try:
        await store.open()
        yield client
    finally:
        await client.close()
        await store.close()


def with_client[T](
    deployment: ClusterSettings,
    work: Callable[[Client], Awaitable[T]],
    *,
    follows: bool = False,
    needs_data: bool = True,
) -> T:
    """Return the result of `work` with an open client. See `open_client`."""

    async def call() -> T:
        async with open_client(deployment, follows=follows, needs_data=needs_data) as client:
            return await work(client)

    return asyncio.run(call())


class Duration(click.ParamType[float]):
    """A duration such as ``90s``, ``15m``, ``12h`` or ``7d``, converted to seconds."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, float):
            return value
        match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", str(value))
        if match is None:
            self.fail(f"must be a duration such as 90s, 15m, 12h or 7d, got {value!r}.", param, ctx)
        return float(match[1]) * _UNITS[match[2]]


class PointInTime(click.ParamType[datetime]):
    """A time in the format of ISO 8601, or a `Duration` before now."""

    name = "time"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> datetime:
        with contextlib.suppress(ValueError):
            return datetime.fromisoformat(str(value))
        try:
            return datetime.now(UTC) - timedelta(seconds=Duration().convert(value, param, ctx))
        except click.BadParameter, OverflowError:
            requirement = "must be a time such as 2027-01-04T09:00 or an age such as 7d"
            self.fail(f"{requirement}, got {value!r}.", param, ctx)


def applicable_options(
    options: Mapping[str, Any], names: Iterable[str], subject: str
) -> dict[str, Any]:
    """Return the named options, or raise UsageError if another of `options` was passed."""
    ctx = click.get_current_context()
    selected = {name: options[name] for name in names}
    for option in ctx.command.params:
        name = option.name or ""
        is_passed = ctx.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
        if is_passed and name in options.keys() - selected.keys():
            raise click.UsageError(f"{option.opts[0]} does not apply to {subject}.")
    return selected


def pair(text: str) -> tuple[str, str]:
    """Split ``NAME=VALUE`` into the name and the value."""
    name, mark, value = text.partition("=")
    if not mark or not name:
        raise click.BadParameter(f"must be NAME=VALUE, got {text!r}.")
    return name, value


def input_options(command: Command) -> Command:
    """Add the options that turn the rows of a table into tasks."""
    options = (
        click.option(
            "--id-column", help="The column that identifies a row (default: the whole row)."
        ),
        click.option(
            "--answer-column", help="A column of known answers, which the pipeline never sees."
        ),
        click.option("--goal", help='The goal of every row (default: the column "goal").'),
    )
    for option in reversed(options):
        command = option(command)
    return command


def check_outputs(outputs: Iterable[Path], inputs: Iterable[Path]) -> None:
    """Raise InvalidConfig if a command would write to a file that it reads."""
    if shared := set(map(Path.resolve, outputs)) & set(map(Path.resolve, inputs)):
        raise InvalidConfig(
            f"The output would replace the input {min(shared)}. Choose another output."
        )
