"""Options that several commands share: the store, the output format and run settings."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import MISSING, asdict, dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.output import Printer
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray._worker.compiled_pipeline import RunSettings
    from agentraft_ray.client import Client

__all__ = [
    "Command",
    "Duration",
    "RunOptions",
    "budget_option",
    "by_option",
    "check_outputs",
    "client_of",
    "impatient",
    "input_options",
    "json_option",
    "overrule_option",
    "pair",
    "run_options",
    "store_options",
]

Command = Callable[..., Any]

_UNITS = {"s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_READ_WAIT_S = 3.0
_STORE_OPTIONS = ("store", "directory", "prefix", "durability")


def store_options(command: Command) -> Command:
    """Add the options that select the store, and pass the resulting settings as `deployment`."""

    @click.option(
        "--store",
        metavar="URL",
        help="The URL of a Redis or Valkey server, or 'embedded' for a local server.",
    )
    @click.option(
        "--directory",
        type=click.Path(path_type=Path),
        help="The data directory of the embedded store (default .agentraft).",
    )
    @click.option("--prefix", help="The prefix of the store's keys (default agentraft).")
    @click.option(
        "--durability",
        help="The required durability: fsync, replicated(n), memory or trust-server.",
    )
    @click.option(
        "--config",
        type=click.Path(exists=True, dir_okay=False),
        help="A configuration file to use instead of agentraft.toml.",
    )
    @functools.wraps(command)
    def with_deployment(*args: Any, config: str | None, **kwargs: Any) -> Any:
        from agentraft_ray._settings import settings_of  # noqa: PLC0415 - slow import

        if config is not None:
            os.environ["AGENTRAFT_CONFIG"] = config
        given = {name: value for name in _STORE_OPTIONS if (value := kwargs.pop(name)) is not None}
        _reject_password(given.get("store", ""))
        return command(*args, deployment=settings_of(**given), **kwargs)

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


overrule_option = click.option(
    "--overrule", is_flag=True, help="Approve even an output that has not passed verification."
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
    entries, known = {name: asdict(entry) for name, entry in table.items()}, fields(kind)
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


def budget_option(command: Command, flag: str = "--budget") -> Command:
    """Add the budget option, and pass its limits to the command as the dict `budget`."""
    return click.option(
        flag,
        "budget",
        multiple=True,
        metavar="NAME=N",
        callback=lambda _, __, given: dict(map(pair, given)),
        help=(
            "A limit for each run: attempts, tokens, usd, seconds, reserve_tokens or reserve_usd. "
            "May be repeated."
        ),
    )(command)


def run_options(command: Command, budget_flag: str = "--budget") -> Command:
    """Add the options for run settings, and pass them as `settings`, a `RunOptions`."""

    @click.option(
        "--max-retries",
        type=click.IntRange(0),
        help="Retries per step (default 2; more than 3 is not recommended).",
    )
    @click.option(
        "--failure-threshold",
        type=click.IntRange(1),
        help="Consecutive rejections that open a step's breaker (default: nearly all of 60 runs).",
    )
    @click.option(
        "--cooldown",
        "cooldown_seconds",
        type=float,
        help="Seconds that a breaker stays open (default 30).",
    )
    @click.option(
        "--on-breaker-open",
        type=click.Choice(["fail", "park"]),
        help="Whether a run waits (park, the default) or fails when a breaker is open.",
    )
    @click.option(
        "--outage-timeout",
        "outage_timeout_s",
        type=click.FloatRange(0),
        help="Seconds to keep retrying when a service is unavailable (default 900).",
    )
    @functools.partial(budget_option, flag=budget_flag)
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
        "--require-model",
        is_flag=True,
        default=None,
        help="Fail if only rules would verify a HIGH step.",
    )
    @click.option(
        "--keep-rejected",
        is_flag=True,
        default=None,
        help="Store rejected outputs, for `agentraft verifier logs`.",
    )
    @functools.wraps(command)
    def with_settings(*args: Any, **kwargs: Any) -> Any:
        names = (
            "max_retries",
            "failure_threshold",
            "cooldown_seconds",
            "on_breaker_open",
            "outage_timeout_s",
            "require_model",
            "keep_rejected",
        )
        given = {name: value for name in names if (value := kwargs.pop(name)) is not None}
        given |= {
            name: value
            for name in ("budget", "prices", "rate_limits")
            if (value := kwargs.pop(name))
        }
        return command(*args, settings=RunOptions(given), **kwargs)

    return with_settings


def impatient(deployment: ClusterSettings) -> ClusterSettings:
    """Return the settings for a command that gives up quickly on an unresponsive store."""
    return deployment.model_copy(update={"store_wait_s": _READ_WAIT_S})


@asynccontextmanager
async def client_of(deployment: ClusterSettings, *, follows: bool = False) -> AsyncIterator[Client]:
    """Yield an open client for the configured store.

    If `follows` is true, the client waits for an unavailable store as long as a run would.
    Otherwise it gives up quickly.

    Raises:
        InvalidConfig: A setting is invalid.
        StoreUnavailable: The store does not respond.
        DurabilityUnverified: The store does not provide the required durability.
    """
    from agentraft_ray._settings import cipher_of, store_of  # noqa: PLC0415
    from agentraft_ray.checkpoint import InMemoryCheckpointStore  # noqa: PLC0415
    from agentraft_ray.checkpoint.directories import data_directory  # noqa: PLC0415
    from agentraft_ray.client import Client  # noqa: PLC0415

    has_runs = deployment.store != "embedded" or data_directory(deployment.directory).is_dir()
    # A read-only command must not create the data directory.
    store = (
        store_of(deployment if follows else impatient(deployment))
        if has_runs
        else InMemoryCheckpointStore()
    )
    client = Client(store, cipher_of(deployment), lease_ttl_s=deployment.lease_ttl_s)
    try:
        await store.open()
        yield client
    finally:
        await client.close()
        await store.close()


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
