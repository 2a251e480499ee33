"""Options that many commands share: where the store is, how to print, and the settings of runs."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import MISSING, asdict, dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.output import Printer

if TYPE_CHECKING:
    from agentraft_ray._runtime.compiled_pipeline import RunSettings
    from agentraft_ray.client import Client
    from agentraft_ray.cluster._settings import ClusterSettings

__all__ = [
    "Command",
    "Duration",
    "RunOptions",
    "budget_option",
    "by_option",
    "client_of",
    "json_option",
    "pair",
    "run_options",
    "store_options",
]

Command = Callable[..., Any]

_UNITS = {"s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_PLACE = ("store", "directory", "prefix", "durability")


def store_options(command: Command) -> Command:
    """``--store``, ``--directory`` ... : the command gets the settings as `place`."""

    @click.option(
        "--store",
        metavar="URL",
        help="A Redis or Valkey server, or 'embedded': a server of our own on this machine.",
    )
    @click.option(
        "--directory",
        type=click.Path(path_type=Path),
        help="Data directory of the embedded store (default .agentraft).",
    )
    @click.option("--prefix", help="How the store's keys begin (default agentraft).")
    @click.option(
        "--durability",
        help="What the store must promise: fsync, replicated(n), memory or trust-server.",
    )
    @click.option(
        "--config",
        type=click.Path(exists=True, dir_okay=False),
        help="A file of settings instead of agentraft.toml.",
    )
    @functools.wraps(command)
    def with_place(*args: Any, config: str | None, **words: Any) -> Any:
        from agentraft_ray.cluster._stores import settings_here  # noqa: PLC0415 - pydantic takes its time

        if config is not None:
            os.environ["AGENTRAFT_CONFIG"] = config
        given = {name: value for name in _PLACE if (value := words.pop(name)) is not None}
        _refuse_password(given.get("store", ""))
        return command(*args, place=settings_here(**given), **words)

    return with_place


def _refuse_password(url: str) -> None:
    from agentraft_ray.checkpoint._redis_url import redact  # noqa: PLC0415

    if redact(url) != url:
        raise click.UsageError(
            "--store with a password shows it to every user of this machine, in the list of "
            "processes: set AGENTRAFT_STORE, or write store = ... to a file that only you can "
            "read, and name that by --config"
        )


def json_option(command: Command) -> Command:
    """``--json``: the command gets a `printer`."""

    @click.option("--json", "as_json", is_flag=True, help="Print JSON, for programs.")
    @functools.wraps(command)
    def with_printer(*args: Any, as_json: bool, **words: Any) -> Any:
        return command(*args, printer=Printer(as_json), **words)

    return with_printer


def by_option(command: Command) -> Command:
    """``--by``: who decides, for the log."""
    return click.option(
        "--by",
        default=lambda: os.environ.get("USER", ""),
        help="Who decides, for the log (default: $USER).",
    )(command)


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The settings of runs that were given as options, by the names that `wrap` has for them."""

    given: Mapping[str, Any]

    def over(self, base: RunSettings) -> RunSettings:
        """Return `base` with the options that were given. Raises InvalidConfig."""
        from agentraft_ray.cluster._pipeline_references import with_settings  # noqa: PLC0415 - the runtime is slow to import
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
    """Return a table of dataclasses, changed by options of the form ``NAME.FIELD=N``."""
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
    """``--budget``: the command gets the limits by their names."""
    return click.option(
        flag,
        "budget",
        multiple=True,
        metavar="NAME=N",
        callback=lambda _, __, given: dict(map(pair, given)),
        help="Limits of a run: attempts, tokens, usd, seconds, reserve_tokens, reserve_usd.",
    )(command)


def run_options(command: Command, budget_flag: str = "--budget") -> Command:
    """``--max-retries``, ``--budget`` ... : the command gets them as `settings`, a `RunOptions`."""

    @click.option(
        "--max-retries",
        type=click.IntRange(0),
        help="Retries per step (default 2, advised at most 3).",
    )
    @click.option(
        "--failure-threshold",
        type=click.IntRange(1),
        help="Rejections in a row that open a step's breaker (default 5).",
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
        help="What a run does at an open breaker (default park: it waits).",
    )
    @click.option(
        "--outage-timeout",
        "outage_timeout_s",
        type=click.FloatRange(0),
        help="Seconds that a run waits by itself for a service (default 900).",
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
        help="Refuse to judge HIGH steps by rules alone.",
    )
    @click.option(
        "--keep-rejected",
        is_flag=True,
        default=None,
        help="Keep rejected outputs beside the log, for `agentraft verifier logs`.",
    )
    @functools.wraps(command)
    def with_settings(*args: Any, **words: Any) -> Any:
        names = (
            "max_retries",
            "failure_threshold",
            "cooldown_seconds",
            "on_breaker_open",
            "outage_timeout_s",
            "require_model",
            "keep_rejected",
        )
        given = {name: value for name in names if (value := words.pop(name)) is not None}
        given |= {
            name: value
            for name in ("budget", "prices", "rate_limits")
            if (value := words.pop(name))
        }
        return command(*args, settings=RunOptions(given), **words)

    return with_settings


@asynccontextmanager
async def client_of(place: ClusterSettings, *, follows: bool = False) -> AsyncIterator[Client]:
    """The client of the store that the settings name, open. Who `follows` runs waits for a store as
    long as they do, others but a moment.

    Raises InvalidConfig, StoreUnavailable, DurabilityUnverified.
    """
    from agentraft_ray.checkpoint import InMemoryCheckpointStore  # noqa: PLC0415
    from agentraft_ray.checkpoint.directories import data_directory  # noqa: PLC0415
    from agentraft_ray.client import Client  # noqa: PLC0415
    from agentraft_ray.cluster._stores import LOOK_S, cipher_of, store_of  # noqa: PLC0415

    has_runs = place.store != "embedded" or data_directory(place.directory).is_dir()
    # A look makes no directory.
    store = (
        store_of(place, wait_s=None if follows else LOOK_S)
        if has_runs
        else InMemoryCheckpointStore()
    )
    client = Client(store, cipher_of(place), lease_ttl_s=place.lease_ttl_s)
    try:
        await store.open()
        yield client
    finally:
        await client.close()
        await store.close()


class Duration(click.ParamType[float]):
    """Seconds from ``90s``, ``15m``, ``12h``, ``7d``."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, float):
            return value
        match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", str(value))
        if match is None:
            self.fail(f"{value!r} is no duration; write 90s, 15m, 12h or 7d", param, ctx)
        return float(match[1]) * _UNITS[match[2]]


def pair(text: str) -> tuple[str, str]:
    """A name and a value from ``NAME=VALUE``."""
    name, mark, value = text.partition("=")
    if not mark or not name:
        raise click.BadParameter(f"{text!r} is no NAME=VALUE")
    return name, value
