"""The settings of a cluster: arguments before environment before file before ``[tool.agentraft]`` of pyproject.toml."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TypeVar

from pydantic import Field, SecretStr, ValidationError
from pydantic_settings import BaseSettings, InitSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict, SettingsError

from agentraft_ray.checkpoint.redis_url import redact
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Limits

__all__ = ["ClusterSettings", "LayeredSettings", "Setting", "explain", "made", "settings_of"]

CONFIG_FILE = "agentraft.toml"
_TABLES = ("serve",)  # of the file, which have settings of their own

S = TypeVar("S", bound="LayeredSettings")


class Setting(NamedTuple):
    """One setting: its value, its source, and its meaning. Secrets, and passwords in URLs, are shown as stars."""

    name: str
    value: Any
    source: str
    meaning: str


class LayeredSettings(BaseSettings):
    """Settings that are looked for in the usual places. `table` = theirs in the file, "" for its top; `what` names them in errors."""

    table: ClassVar[str] = ""
    what: ClassVar[str] = ""

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,  # noqa: ARG003 - not among the places
        file_secret_settings: PydanticBaseSettingsSource,  # noqa: ARG003
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Where values come from, the first one wins."""
        files = [InitSettingsSource(settings_cls, values) for _, values in _in_files(cls.table)]
        return (init_settings, env_settings, *files)


def made(settings: type[S], **arguments: Any) -> S:
    """The settings with these arguments. Raises InvalidConfig that names each value that cannot be, and where it may come from."""
    try:
        return settings(**arguments)
    except SettingsError as error:
        raise InvalidConfig(f'{settings.what}: {error}; a variable holds a list or a table as JSON, such as ["one", "two"]') from None
    except ValidationError as error:
        wrong = "; ".join(f"{'.'.join(map(str, one['loc']))}: {one['msg']} (got {one['input']!r})" for one in error.errors())
        prefix, table = settings.model_config.get("env_prefix", ""), settings.table
        raise InvalidConfig(
            f"{settings.what}: {wrong}. They come from arguments, {prefix}* variables, {f'[{table}] in ' if table else ''}{CONFIG_FILE} "
            f"and [{'.'.join(filter(None, ('tool.agentraft', table)))}] in pyproject.toml"
        ) from None


def explain(settings: type[LayeredSettings], **arguments: Any) -> list[Setting]:
    """Every setting with the place that its value comes from. Raises InvalidConfig as `made` does."""
    values = made(settings, **arguments)
    prefix = settings.model_config.get("env_prefix", "")
    environment = {name.upper() for name in os.environ}
    places = _in_files(settings.table)
    found = []
    for name, field in settings.model_fields.items():
        variable = f"{prefix}{name}".upper()
        if name in arguments:
            source = "argument"
        elif variable in environment:
            source = f"environment {variable}"
        else:
            source = next((place for place, given in places if name in given), "default")
        found.append(Setting(name, _shown(getattr(values, name)), source, field.description or ""))
    return found


def _shown(value: Any) -> Any:
    if isinstance(value, SecretStr):
        return "********"
    return redact(value) if isinstance(value, str) and ("://" in value or "@" in value) else value


def _in_files(table: str) -> list[tuple[str, dict[str, Any]]]:
    """The values in each file that there is, the first one wins. Raises InvalidConfig for a file that is no TOML."""
    named = os.environ.get("AGENTRAFT_CONFIG")
    if named and not Path(named).is_file():
        raise InvalidConfig(f"AGENTRAFT_CONFIG names {named!r}, which is no file")
    ours = _read(Path(named or CONFIG_FILE))
    project = _read(Path("pyproject.toml")).get("tool", {}).get("agentraft", {})
    return [(named or CONFIG_FILE, _table(ours, table)), ("pyproject.toml", _table(project, table))]


def _table(values: dict[str, Any], table: str) -> dict[str, Any]:
    found = values.get(table, {}) if table else {name: value for name, value in values.items() if name not in _TABLES}
    if not isinstance(found, dict):
        raise InvalidConfig(f"{CONFIG_FILE}: {table} is a table of settings: write [{table}], and under it one setting a line")
    return found


def _read(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text()) if file.is_file() else {}
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise InvalidConfig(f"{file}, from which settings come, is no TOML: {error}") from None


_RETENTION_S_MAX = 100 * 366 * 24 * 3600  # a century; servers refuse times that are far longer


class ClusterSettings(LayeredSettings):
    """Sizes and places of one deployment.

    Each can be given as an argument, as an environment variable (``AGENTRAFT_WORKERS=2``), in ``agentraft.toml`` (or the file that
    AGENTRAFT_CONFIG names), or under ``[tool.agentraft]`` in ``pyproject.toml`` of the working directory; the first of these wins.
    """

    model_config = SettingsConfigDict(env_prefix="AGENTRAFT_", extra="forbid", frozen=True)
    what: ClassVar[str] = "cluster settings"

    name: str = Field("default", description="of the deployment; several of them can share a Ray cluster")
    coordinators: int = Field(1, ge=1, le=256, description="coordinator actors; runs are spread over them by their ids")
    workers: int | None = Field(
        None, ge=1, description="workers for steps that ask for no resources; default: one per free CPU of Ray, at most 8"
    )
    worker_cpus: float = Field(0.5, ge=0, description="CPUs that each of those claims")
    group_workers: int = Field(1, ge=1, description="workers for each group of steps that ask for resources of their own, at the least")
    max_group_workers: int | None = Field(None, ge=1, description="as many of them at the most, while steps wait for one; default: no more")
    group_idle_s: float = Field(60.0, gt=0, description="workers beyond the least that were not needed for so long are ended")
    verifiers: int | None = Field(None, ge=1, description="verifier actors; default: 1, or 2 if Ray has several nodes with CPUs")
    verifier_cpus: float = Field(0.1, ge=0, description="CPUs that each of them claims")
    engines: int = Field(1, ge=1, description="engine actors for each model that a verifier of your own asks (vLLM)")
    engine_cpus: float = Field(0.5, ge=0, description="CPUs that each of them claims; without a GPU it computes with that many threads")
    store: str = Field("embedded", description="'embedded' (a server of our own on this machine) or the URL of a Redis or Valkey server")
    directory: Path | None = Field(
        None, description="data directory of the embedded store; default: AGENTRAFT_HOME or .agentraft (of the user, in a job on Ray)"
    )
    prefix: str = Field("agentraft", description="how the store's keys begin")
    durability: str = Field("fsync", description="what the store must promise: fsync, replicated(n), memory or trust-server")
    encryption_key: SecretStr | None = Field(None, description="32 bytes in base64; records and blobs are encrypted with it")
    retention_s: int = Field(Limits().retention_s, ge=1, le=_RETENTION_S_MAX, description="finished runs stay in the store for so long")
    isolated_keys: tuple[str, ...] = Field(
        (), description='environment variables with secrets that steps with isolate="process" get; all others are hidden from them'
    )
    lease_ttl_s: float = Field(10.0, gt=0, description="after so long without a heartbeat another coordinator takes over")
    startup_timeout_s: float = Field(120.0, gt=0, description="how long actors may take to be placed and to answer for the first time")
    unresponsive_timeout_s: float = Field(30.0, gt=0, description="an actor that does not answer for so long is restarted")
    worker_unresponsive_timeout_s: float = Field(
        300.0, gt=0, description="the same for workers and verifiers, whose loops a step may block for a while"
    )
    max_restarts: int = Field(10, ge=1, description="restarts of one actor in a minute; one that needs more is left alone for a while")
    max_runs: int = Field(50_000, ge=1, description="runs that one coordinator holds at a time; further ones wait to be admitted")
    colocate_control_plane: bool = Field(
        True, description="keep the store actor, the breaker and the coordinators on the node of this program, with which they end anyway"
    )
    num_cpus: int | None = Field(None, ge=1, description="CPUs of a Ray that is started here; default: those of the machine")
    dashboard: bool = Field(False, description="start Ray's dashboard with a Ray that is started here")
    log_to_driver: bool = Field(True, description="show here what steps print and actors log on a Ray that is started here")
    metrics: bool = Field(True, description="export metrics through Ray, see docs/telemetry.md")
    json_logs: bool = Field(False, description="actors log one JSON object a line, with the ids of runs and steps")
    telemetry: str = Field(
        "", description="import path 'module:function' of what every actor calls once, to configure OpenTelemetry or its logs"
    )
    resume_all: bool = Field(False, description="at start, resume every unfinished run of the store, except those that wait for a person")

    @property
    def max_group_count(self) -> int:
        """Workers of a group with resources, at the most."""
        return max(self.group_workers, self.max_group_workers or 0)

    @property
    def worker_count(self) -> int:
        """The number of general workers. `Cluster.launch` first replaces a missing `workers` with a number that fits Ray."""
        return self.workers or 1

    @property
    def verifier_count(self) -> int:
        """Verifiers, where nothing is known of Ray's nodes."""
        return self.verifiers or 1


def settings_of(**arguments: Any) -> ClusterSettings:
    """The settings with these arguments. Raises InvalidConfig that names each value that cannot be, and where it may come from."""
    return made(ClusterSettings, **arguments)
