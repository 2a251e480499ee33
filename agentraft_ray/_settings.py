"""The deployment settings, and the store that they describe.

`wrap`, `Client`, the command line, the server and the cluster all resolve their store here.

`AGENTRAFT_HOME` alone does not make a single run durable.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypedDict, get_origin

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    SecretStr,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from agentraft_ray._files.locations import open_location
from agentraft_ray._util.settings_files import CONFIG_FILE, read_settings, variable_of
from agentraft_ray.checkpoint._encryption import Cipher, cipher_from_key
from agentraft_ray.checkpoint.directories import data_directory
from agentraft_ray.checkpoint.redis._url import redact
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import DEPLOYMENT_LIMITS, MAX_RETENTION_S, Limits

if TYPE_CHECKING:
    from agentraft_ray.checkpoint.redis import RedisCheckpointStore


class Setting(NamedTuple):
    """The value, source and description of one setting. Secrets are masked."""

    value: Any
    source: str
    meaning: str


class LayeredSettings(BaseModel):
    """The base class of settings that `read_settings` completes from the environment and files.

    `table` is the TOML table that holds the settings, or "" for the top level. `what` names the
    settings in error messages.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)
    table: ClassVar[str] = ""
    what: ClassVar[str] = ""

    @model_validator(mode="before")
    @classmethod
    def _add_configured(cls, arguments: Mapping[str, Any]) -> dict[str, Any]:
        values = {}
        for name, (value, source) in read_settings(cls.model_fields, cls.table, arguments).items():
            is_json = source.startswith("environment") and get_origin(
                cls.model_fields[name].annotation
            ) in {dict, tuple}
            try:
                values[name] = json.loads(value) if is_json else value
            except json.JSONDecodeError:
                raise ValueError(
                    f'{name} in {source} must be JSON, such as ["one", "two"]'
                ) from None
        return values


def load_settings[S: "LayeredSettings"](settings: type[S], **arguments: Any) -> S:
    """Create a settings object from arguments, the environment and the configuration files.

    Raises:
        InvalidConfig: A value is invalid. The message names each such value and its possible
            sources.
    """
    try:
        return settings(**arguments)
    except ValidationError as error:
        # The value of an unknown setting may be a secret under a misspelled name.
        wrong = "; ".join(
            f"{'.'.join(map(str, detail['loc']))}: {detail['msg']}".removeprefix(": Value error, ")
            + (
                f" (got {_redact_if_url(detail['input'])!r})"
                if detail["loc"] and detail["type"] != "extra_forbidden"
                else ""
            )
            for detail in error.errors()
        )
        table = settings.table
        own, shared = (f"[{table}] in ", f".{table}") if table else ("", "")
        raise InvalidConfig(
            f"Invalid {settings.what}: {wrong}. Check the arguments, the "
            f"{variable_of('*', table)} variables, {own}{CONFIG_FILE} and "
            f"[tool.agentraft{shared}] in pyproject.toml."
        ) from None


def explain(settings: type[LayeredSettings], **arguments: Any) -> dict[str, Setting]:
    """Return every setting with its value and source, or raise `InvalidConfig`."""
    values = load_settings(settings, **arguments).model_dump(mode="json")
    found = read_settings(settings.model_fields, settings.table, arguments)
    return {
        name: Setting(
            _redact_if_url(values[name]),
            found[name].source if name in found else "default",
            field.description or "",
        )
        for name, field in settings.model_fields.items()
    }


def _redact_if_url(value: Any) -> Any:
    return redact(value) if isinstance(value, str) and ("://" in value or "@" in value) else value


class ClusterSettings(LayeredSettings):
    """The deployment settings of a cluster.

    The settings of the store and of notifications also apply to `wrap`, `Client`, the command line
    and the HTTP server. The sources, in order of precedence, are: arguments, environment variables
    (such as `AGENTRAFT_WORKERS=2`), `agentraft.toml` (or the file that AGENTRAFT_CONFIG names),
    `[tool.agentraft]` in `pyproject.toml`, and `REDIS_URL`.
    """

    what: ClassVar[str] = "settings"

    name: str | None = Field(
        None,
        description=(
            "The name of a deployment that programs share, and that outlives them. Without a "
            "name, each Ray job has its own."
        ),
    )
    coordinators: int | None = Field(
        None,
        ge=1,
        le=256,
        description="A fixed number of coordinators. By default they grow with their load.",
    )
    workers: int | None = Field(
        None,
        ge=1,
        description="The number of workers that always run, for steps without Ray options.",
    )
    max_workers: int | None = Field(
        None,
        ge=1,
        description="The number to which they grow under CPU load. Defaults to workers, or to 256.",
    )
    worker_cpus: float = Field(
        0.25,
        ge=0,
        description="The CPUs that each worker reserves. Added workers reserve at least 1.",
    )  # Small enough to leave Ray Data a whole CPU on a two-CPU machine.
    group_workers: int = Field(
        0,
        ge=0,
        description="The minimum number of workers for each group of steps with equal Ray options.",
    )
    max_group_workers: int | None = Field(
        None,
        ge=1,
        description="The size to which a group grows. Defaults to 256, or to 1 for isolate= alone.",
    )
    group_idle_s: float = Field(
        60.0,
        gt=0,
        description="Seconds after which unneeded workers, verifiers and models are stopped.",
    )
    verifiers: int | None = Field(
        None,
        ge=1,
        description="A fixed number of verifier actors. By default they follow their load.",
    )
    verifier_cpus: float = Field(
        0.1, ge=0, description="The CPUs that each verifier actor reserves."
    )
    engine_cpus: float = Field(
        0.5,
        ge=0,
        description=(
            "The CPUs that each engine reserves. Without a GPU, also its number of threads."
        ),
    )
    store: str = Field(
        "embedded",
        description=(
            "'embedded' (a server on this machine), or the URL of a Redis or Valkey server."
        ),
    )
    directory: Path | None = Field(
        None,
        description=(
            "The embedded store's directory. Defaults to AGENTRAFT_HOME, the project's or yours."
        ),
    )
    prefix: str = Field("agentraft", description="The prefix of all keys in the store.")
    durability: str = Field(
        "fsync",
        description=(
            "The guarantee required of the store: fsync, replicated(n), memory or trust-server."
        ),
    )
    encryption_key: SecretStr | None = Field(
        None, description="A key of 32 bytes in base64 that encrypts records and blobs."
    )
    retention_s: int = Field(
        Limits.retention_s,
        ge=1,
        le=MAX_RETENTION_S,
        description="Seconds for which finished runs stay in the store.",
    )
    archive: str = Field(
        "",
        description=(
            "The directory or s3:// URL for finished runs, or 'off'. An embedded store has one by "
            "default."
        ),
    )
    archive_retention_s: int = Field(
        0,
        ge=0,
        le=MAX_RETENTION_S,
        description=(
            "Seconds for which archived runs are kept. 0 means retention_s, but at least a year "
            "for a named archive."
        ),
    )
    idempotency_ttl_s: int = Field(
        Limits.idempotency_ttl_s,
        ge=1,
        le=MAX_RETENTION_S,
        description="Seconds for which the id of a finished run stays reserved.",
    )
    backup_window_s: int = Field(
        Limits.backup_window_s,
        ge=0,
        le=MAX_RETENTION_S,
        description="Seconds for which superseded archive files stay for backups of the store.",
    )
    store_wait_s: float = Field(
        Limits.store_wait_s,
        gt=0,
        description="Seconds to keep retrying when the store is unavailable.",
    )
    lease_ttl_s: float = Field(
        Limits.lease_ttl_s,
        gt=0,
        description="Seconds without a heartbeat before another coordinator takes over.",
    )
    notify: SecretStr | None = Field(
        None, description="Apprise URLs for notifications, as a list or separated by spaces."
    )
    notify_interval_s: int = Field(
        300, ge=1, description="Seconds for which further notifications are grouped."
    )
    monitor_url: str = Field(
        "", description="The address of the monitor, for links in notifications."
    )
    isolated_keys: tuple[str, ...] = Field(
        (),
        description=(
            'The secret environment variables that steps with isolate="process" receive. Other '
            "secrets are hidden."
        ),
    )
    startup_timeout_s: float = Field(
        120.0,
        gt=0,
        description="Seconds in which an actor that has a node must respond for the first time.",
    )
    unresponsive_timeout_s: float = Field(
        30.0, gt=0, description="Seconds without a response after which an actor is restarted."
    )
    worker_unresponsive_timeout_s: float = Field(
        300.0,
        gt=0,
        description=(
            "The same timeout for workers and verifiers, whose event loops user code may block."
        ),
    )
    max_restarts: int = Field(
        10,
        ge=1,
        description=(
            "Restarts of one actor per minute, after which the controller pauses restarting it."
        ),
    )
    max_runs: int = Field(
        50_000,
        ge=1,
        description=(
            "The maximum number of active runs of each coordinator. Further submissions wait."
        ),
    )
    colocate_control_plane: bool = Field(
        True,
        description=(
            "Whether coordinators, the store actor and the breaker run on the node of the "
            "controller."
        ),
    )
    num_cpus: int | None = Field(
        None,
        ge=1,
        description=(
            "The CPUs of a Ray instance that launch starts. Defaults to the machine's CPUs."
        ),
    )
    dashboard: bool = Field(
        False, description="Whether a Ray instance that launch starts has Ray's dashboard."
    )
    log_to_driver: bool = Field(
        True, description="Whether Ray forwards the output of actors to this program."
    )
    metrics: bool = Field(True, description="Whether to export metrics through Ray.")
    json_logs: bool = Field(
        False, description="Whether actors log one JSON object per line, with run and step ids."
    )
    telemetry: str = Field(
        "",
        description=(
            "A 'module:function' that every actor calls once to configure OpenTelemetry or logging."
        ),
    )
    resume_all: bool = Field(
        False,
        description=(
            "Whether launch and auto resume all unfinished runs that are not waiting for a human."
        ),
    )

    @property
    def names_a_store(self) -> bool:
        """Whether the settings select a store or include an option of a durable store."""
        return (
            bool({"store", "directory", "prefix"} & self.model_fields_set)
            or ("durability" in self.model_fields_set and self.durability != "memory")
            or self.archive not in {"", "off"}
        )

    @field_validator("notify", mode="before")
    @classmethod
    def _join_urls(cls, value: object) -> object:
        """Convert any value to text, because a validation error would quote the secret."""
        if isinstance(value, list | tuple):
            return " ".join(map(str, value))
        return value if isinstance(value, SecretStr | None) else str(value)

    @field_validator("directory")
    @classmethod
    def _check_directory(cls, value: Path | None, info: ValidationInfo) -> Path | None:
        if value is not None and info.data.get("store", "embedded") != "embedded":
            raise ValueError(
                "must be omitted with a store URL, because only store='embedded' uses it"
            )
        return value

    @field_validator("archive", mode="before")
    @classmethod
    def _resolve_archive(cls, value: object) -> object:
        """Make an archive directory absolute, because actors have other working directories."""
        return (
            open_location(value).url
            if isinstance(value, str | Path) and value not in {"", "off"}
            else value
        )

    @field_validator("max_workers", "max_group_workers")
    @classmethod
    def _check_pool_size(cls, value: int | None, info: ValidationInfo) -> int | None:
        least = str(info.field_name).removeprefix("max_")
        if value is not None and value < (info.data.get(least) or 0):
            raise ValueError(f"must be at least {least} ({info.data[least]})")
        return value

    def as_text(self) -> dict[str, str]:
        """Return the settings as strings for comparison between programs, including secrets."""
        key = self.encryption_key and self.encryption_key.get_secret_value()
        directory = data_directory(self.directory) if self.store == "embedded" else None
        resolved = {
            "directory": directory,
            "encryption_key": key,
            "notify": self.notify.get_secret_value() if self.notify else "",
        }
        return {name: str(value) for name, value in (dict(self) | resolved).items()}

    def differing(self, other: Mapping[str, str]) -> list[str]:
        """Return the names of the explicitly given settings that differ from `other`.

        Args:
            other: The result of `as_text` for another settings object.
        """
        own = self.as_text()
        # These settings apply to each program separately.
        given = self.model_fields_set - {"log_to_driver", "name", "resume_all"}
        return sorted(
            name
            for name in given
            if getattr(self, name) is not None and own[name] != other.get(name)
        )


class ClusterOptions(TypedDict, total=False):
    """The fields of `ClusterSettings` as keyword arguments."""

    name: str | None
    coordinators: int | None
    workers: int | None
    max_workers: int | None
    worker_cpus: float
    group_workers: int
    max_group_workers: int | None
    group_idle_s: float
    verifiers: int | None
    verifier_cpus: float
    engine_cpus: float
    store: str
    directory: Path | str | None
    prefix: str
    durability: str
    encryption_key: SecretStr | str | None
    retention_s: int
    archive: Path | str
    archive_retention_s: int
    idempotency_ttl_s: int
    backup_window_s: int
    store_wait_s: float
    lease_ttl_s: float
    notify: SecretStr | str | Sequence[str] | None
    notify_interval_s: int
    monitor_url: str
    isolated_keys: Sequence[str]
    startup_timeout_s: float
    unresponsive_timeout_s: float
    worker_unresponsive_timeout_s: float
    max_restarts: int
    max_runs: int
    colocate_control_plane: bool
    num_cpus: int | None
    dashboard: bool
    log_to_driver: bool
    metrics: bool
    json_logs: bool
    telemetry: str
    resume_all: bool


def create_settings(**arguments: Any) -> ClusterSettings:
    """Create `ClusterSettings` from the arguments, or raise `InvalidConfig`."""
    return load_settings(ClusterSettings, **arguments)


def store_arguments(store: str | Path | None) -> dict[str, Any]:
    """Return the settings that the `store` argument of `wrap` or `Client` stands for."""
    if isinstance(store, Path):
        return {"store": "embedded", "directory": store}
    return {} if store is None else {"store": store}


def create_store(settings: ClusterSettings, cipher: Cipher | None = None) -> RedisCheckpointStore:
    """Create the configured store, which connects or starts its server on first use.

    `cipher` replaces the configured key.

    Raises:
        InvalidConfig: The store settings are invalid.
    """
    from agentraft_ray.checkpoint.redis import RedisCheckpointStore  # noqa: PLC0415 - slow import

    options: dict[str, Any] = {
        "prefix": settings.prefix,
        "durability": settings.durability,
        "limits": limits_of(settings),
        "archive": settings.archive,
    }
    if settings.store == "embedded":
        store = RedisCheckpointStore.embedded(settings.directory, **options)
    elif "://" in settings.store:
        store = RedisCheckpointStore(settings.store, **options)
    else:
        raise InvalidConfig(
            f"store must be 'embedded' or a redis:// URL, got {redact(settings.store)!r}. wrap "
            "also accepts 'memory', a directory (Path) or a store object."
        )
    store.use_cipher(cipher or create_cipher(settings))
    return store


def create_cipher(settings: ClusterSettings) -> Cipher:
    """Return the cipher for the configured key, or raise `InvalidConfig` if it is invalid."""
    key = settings.encryption_key
    return cipher_from_key(None if key is None else key.get_secret_value())


def limits_of(settings: ClusterSettings) -> Limits:
    """Return the store's `Limits`."""
    return Limits(**{name: getattr(settings, name) for name in DEPLOYMENT_LIMITS})
