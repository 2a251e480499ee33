"""The custom resources `AgentRaftCluster` and `AgentRaftBatch`.

These models are the only definition of the resources: `Resource.parse` validates with them, and
`make crds` generates the CustomResourceDefinitions from them. Field names are camelCase in YAML.
"""

import posixpath
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator
from pydantic.alias_generators import to_camel

from agentraft_ray.batch._planning.plan import RISKS, Risk
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import MAX_RETENTION_S

GROUP = "agentraft.io"
VERSION = "v1alpha1"
API_VERSION = f"{GROUP}/{VERSION}"

_LABEL = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"
_UNNORMALIZED_PATH = r"(?s)^(/.*)?/([.][.]?(/|$)|/)"
_MANAGED_VARIABLES = [
    "AGENTRAFT_ARCHIVE",
    "AGENTRAFT_DURABILITY",
    "AGENTRAFT_ENCRYPTION_KEY",
    "AGENTRAFT_RETENTION_S",
    "AGENTRAFT_SERVE_PIPELINES",
    "AGENTRAFT_SERVE_TOKENS",
    "AGENTRAFT_STORE",
]
# KubeRay or the operator sets these. KubeRay starts no pod if the head has a Redis variable.
_RESERVED_VARIABLES = [
    "JOB_NAME",
    "RAY_AUTH_MODE",
    "RAY_AUTH_TOKEN",
    "RAY_REDIS_ADDRESS",
    "RAY_TLS_CA_CERT",
    "RAY_TLS_SERVER_CERT",
    "RAY_TLS_SERVER_KEY",
    "RAY_USE_TLS",
    "REDIS_PASSWORD",
    "REDIS_USERNAME",
]

_Name = Annotated[str, Field(pattern=r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$", max_length=253)]
_Image = Annotated[str, Field(pattern=r"^\S+$", max_length=512)]
_Bytes = Annotated[str, Field(pattern=r"^[1-9][0-9]*(Mi|Gi|Ti)$", max_length=16)]
_ImportPath = Annotated[str, Field(pattern=r"^[\w.]+:[\w.]+$", max_length=256)]
_Location = Annotated[str, Field(pattern=r"^(s3://[^/]|/)", max_length=1024)]
_Input = Annotated[str, Field(pattern=r"^((s3|gs|gcs|abfs|abfss)://[^/]|/)", max_length=1024)]
_Cidr = Annotated[str, Field(pattern=r"^[0-9a-f.:]+/[0-9]{1,3}$", max_length=43)]


@dataclass(frozen=True)
class Rule:
    """A constraint that an OpenAPI schema cannot express.

    Attributes:
        cel: The expression that the API server evaluates.
        message: The error message, in the API server and in Python.
        holds: The same test in Python. None for a rule that compares with the previous version
            of the object, which only the API server knows.
    """

    cel: str
    message: str
    holds: Callable[[Any], bool] | None = None


def _immutable(field: str, fix: str) -> Rule:
    # The rule is on the parent, because a rule on an optional field does not see its removal.
    return Rule(
        f"has(self.{field}) == has(oldSelf.{field}) && "
        f"(!has(self.{field}) || self.{field} == oldSelf.{field})",
        f"{field} cannot be changed. {fix}",
    )


def _not_in_env(names: list[str], fix: str) -> Rule:
    return Rule(
        f"!{names}.exists(name, name in self.env)",
        f"env must not set {', '.join(names)}. {fix}",
        lambda spec: not spec.env.keys() & names,
    )


def _name_rule(max_length: int) -> Rule:
    return Rule(
        f"size(self.metadata.name) <= {max_length} && self.metadata.name.matches('{_LABEL}')",
        f"metadata.name must be at most {max_length} lowercase letters, digits and hyphens, and "
        "start with a letter.",
        lambda resource: (
            len(resource.name) <= max_length and bool(re.fullmatch(_LABEL, resource.name))
        ),
    )


class Model(BaseModel):
    """The base class of all parts of a resource."""

    model_config = ConfigDict(alias_generator=to_camel, extra="forbid", frozen=True, strict=True)
    rules: ClassVar[tuple[Rule, ...]] = ()

    @model_validator(mode="after")
    def _check_rules(self) -> Self:
        for rule in self.rules:
            if rule.holds is not None and not rule.holds(self):
                raise ValueError(rule.message)
        return self


class HeadPod(Model):
    """The head pod. It runs coordinators and batch drivers, but no steps."""

    cpus: int = Field(default=2, ge=1, description="The CPUs that the pod requests.")
    memory: _Bytes = Field(default="8Gi", description="The memory request and limit.")
    node_selector: dict[str, str] = Field(default={}, description="The labels of eligible nodes.")


class Workers(Model):
    """A group of worker pods, scaled by Ray's autoscaler."""

    rules = (
        Rule(
            "self.minReplicas <= self.maxReplicas",
            "minReplicas must be at most maxReplicas.",
            lambda group: group.min_replicas <= group.max_replicas,
        ),
    )

    min_replicas: int = Field(default=1, ge=1, description="The minimum number of pods.")
    max_replicas: int = Field(default=10, ge=1, description="The maximum number of pods.")
    cpus: int = Field(default=4, ge=1, description="The CPUs that each pod requests.")
    memory: _Bytes = Field(default="8Gi", description="The memory request and limit of each pod.")
    node_selector: dict[str, str] = Field(default={}, description="The labels of eligible nodes.")


class GpuPool(Workers):
    """A group of GPU pods for self-hosted models, training and steps that request GPUs."""

    name: str = Field(pattern=_LABEL, max_length=20, description="The name of the pool.")
    image: _Image = Field(description="An image based on the `gpu` target of the Dockerfile.")
    gpus: int = Field(default=1, ge=1, description="The NVIDIA GPUs of each pod.")
    min_replicas: int = Field(
        default=0,
        ge=0,
        description="The minimum number of pods. With 0, an unused pool costs nothing.",
    )
    max_replicas: int = Field(default=4, ge=1, description="The maximum number of pods.")
    memory: _Bytes = Field(default="24Gi", description="The memory request and limit of each pod.")
    accelerator_type: str | None = Field(
        default=None,
        pattern=r"^[A-Za-z0-9-]+$",
        max_length=40,
        description="Ray's name for the GPUs, such as `L40S`. Models that request this "
        "`accelerator_type` can then start the pool's first pod.",
    )


class RayPods(Model):
    """The pods of one Ray cluster."""

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            "self.gpuPools.all(a, self.gpuPools.exists_one(b, a.name == b.name))",
            "gpuPools must have unique names.",
            lambda pods: len({pool.name for pool in pods.gpu_pools}) == len(pods.gpu_pools),
        ),
    )

    head: HeadPod = Field(default=HeadPod(), description="The head pod, which runs no steps.")
    workers: Workers = Field(default=Workers(), description="The pods that run steps.")
    gpu_pools: list[GpuPool] = Field(default=[], max_length=16, description="Pools of GPU pods.")


class Api(RayPods):
    """The HTTP API and the monitor, on a Ray cluster of their own."""

    pipelines: list[_ImportPath] = Field(
        default=[],
        max_length=100,
        description="The pipelines that clients may submit, as `module:variable`.",
    )


class ExternalStore(Model):
    """A Redis or Valkey deployment that is managed elsewhere."""

    secret_name: _Name = Field(description="A Secret with the store's URL under the key `url`.")
    durability: str = Field(
        default="fsync",
        pattern=r"^(fsync|memory|trust-server|replicated\([1-9][0-9]*\))$",
        max_length=32,
        description="The guarantee that the store must provide, such as `replicated(1)`.",
    )


class Store(Model):
    """The store of run logs: a managed Valkey server, unless `external` is set."""

    rules = (
        Rule(
            "has(self.external) == has(oldSelf.external)",
            "A cluster cannot switch between a managed and an external store. Create a new one.",
        ),
        _immutable("storage", "Resize the PersistentVolumeClaim instead."),
        _immutable("storageClassName", "Create a new cluster."),
    )

    external: ExternalStore | None = Field(
        default=None, description="An existing store to use instead of a managed one."
    )
    image: _Image = Field(
        default="valkey/valkey:9.1.2-bookworm",
        description="The image of the managed store and of Ray's GCS store.",
    )
    memory: _Bytes = Field(
        default="4Gi", description="The memory of the managed store. Data may use 75% of it."
    )
    storage: _Bytes = Field(default="50Gi", description="The volume size of the managed store.")
    storage_class_name: _Name | None = Field(
        default=None, description="The storage class of both stores. It must honor fsync."
    )
    retention_seconds: int = Field(
        default=90 * 86_400,
        ge=1,
        le=MAX_RETENTION_S,
        description="How long finished runs stay in the store if there is no archive.",
    )


class Volume(Model):
    """An existing volume that every Ray pod mounts."""

    claim_name: _Name = Field(description="A PersistentVolumeClaim that all pods can mount.")
    mount_path: str = Field(
        pattern=r"^(/[^/]+)+$", max_length=256, description="The absolute path."
    )
    read_only: bool = Field(default=False, description="Whether to mount it read-only.")


class Destination(Model):
    """An address range that Ray's pods may connect to."""

    cidr: _Cidr = Field(description="The address range, such as `10.0.0.7/32`.")
    ports: list[Annotated[int, Field(ge=1, le=65_535)]] = Field(
        default=[443], min_length=1, max_length=16, description="The TCP ports."
    )


class Egress(Model):
    """The destinations outside the cluster's own pods that Ray's pods may connect to."""

    kubernetes_api: list[_Cidr] = Field(
        min_length=1,
        max_length=16,
        description="The address ranges of the API server, which Ray's autoscaler calls.",
    )
    allow: list[Destination] = Field(
        default=[],
        max_length=64,
        description="Model providers or their proxy, S3, an external store and other services.",
    )


class Network(Model):
    """The network policies."""

    kuberay_namespace: _Name = Field(
        default="kuberay-operator", description="The namespace of the KubeRay operator."
    )
    monitoring_namespace: _Name = Field(
        default="monitoring", description="The namespace that may scrape metrics."
    )
    egress: Egress | None = Field(
        default=None,
        description="Restricts outgoing connections. By default, all are allowed.",
    )


class ClusterSpec(RayPods):
    """The desired state of an `AgentRaftCluster`."""

    rules = (
        *RayPods.rules,
        _not_in_env(_MANAGED_VARIABLES, "Use store, archive and api."),
        _not_in_env(_RESERVED_VARIABLES, "These names are reserved."),
        # CEL cannot normalize a path, so the next rule needs one that is already normalized.
        Rule(
            f"!has(self.archive) || !self.archive.matches('{_UNNORMALIZED_PATH}')",
            "archive must be a normalized path. Remove each //, /./ and /../ from it.",
            lambda spec: spec.archive is None or not re.search(_UNNORMALIZED_PATH, spec.archive),
        ),
        Rule(
            "!has(self.archive) || self.archive.startsWith('s3://') || self.volumes.exists(v, "
            "!v.readOnly && (self.archive + '/').startsWith(v.mountPath + '/') && "
            "!self.volumes.exists(w, w.readOnly && size(w.mountPath) >= size(v.mountPath) && "
            "(self.archive + '/').startsWith(w.mountPath + '/')))",
            "archive must be an s3:// URL or a path in a writable volume.",
            lambda spec: spec.archive is None or spec.is_durable(spec.archive),
        ),
    )

    image: _Image = Field(description="The AgentRaft image with your pipelines added.")
    image_pull_secrets: list[_Name] = Field(
        default=[], max_length=16, description="Secrets for private registries."
    )
    service_account_name: _Name | None = Field(
        default=None, description="The service account of Ray's pods, for a cloud identity."
    )
    env: dict[str, str] = Field(
        default={}, max_length=100, description="Environment variables of Ray's pods."
    )
    env_from_secrets: list[_Name] = Field(
        default=[],
        max_length=16,
        description="Secrets whose keys become environment variables, such as API keys.",
    )
    volumes: list[Volume] = Field(
        default=[], max_length=16, description="Volumes that every Ray pod mounts."
    )
    store: Store = Field(default=Store(), description="The store of run logs.")
    archive: _Location | None = Field(
        default=None, description="An `s3://` URL or a path in `volumes` for finished runs."
    )
    api: Api | None = Field(
        default=None, description="Serves the HTTP API and the monitor on a second Ray cluster."
    )
    network: Network = Field(default=Network(), description="The network policies.")

    def is_durable(self, location: str) -> bool:
        """Return whether a location is on S3 or in a writable volume, and so outlives a pod."""
        if location.startswith("s3://"):
            return True
        path = f"{posixpath.normpath(location)}/"
        mounts = [volume for volume in self.volumes if path.startswith(f"{volume.mount_path}/")]
        innermost = max(mounts, key=lambda v: (len(v.mount_path), v.read_only), default=None)
        return innermost is not None and not innermost.read_only


class BatchBudget(Model):
    """The limits on what all rows together may spend."""

    rules = (
        Rule(
            "has(self.usd) || has(self.tokens)",
            "budget must set usd or tokens.",
            lambda budget: budget.usd is not None or budget.tokens is not None,
        ),
    )

    usd: float | None = Field(default=None, gt=0, description="The limit in US dollars.")
    tokens: int | None = Field(default=None, ge=1, description="The limit in tokens.")


class BatchSpec(Model):
    """The desired state of an `AgentRaftBatch`."""

    rules = (
        *(
            _immutable(field, "Create a new batch.")
            for field in ("cluster", "pipeline", "input", "idColumn", "columns", "goal")
        ),
        Rule(
            "has(self.schedule) == has(oldSelf.schedule)",
            "schedule cannot be added or removed. Create a new batch.",
        ),
        # A batch that is continued without one of these options keeps the stored value.
        *(
            Rule(
                f"has(self.schedule) || has(self.{field}) || !has(oldSelf.{field})",
                f"{field} cannot be removed from a batch without a schedule. Set another value.",
            )
            for field in ("budget", "verifier")
        ),
        Rule(
            "!has(self.timeZone) || has(self.schedule)",
            "timeZone requires a schedule.",
            lambda spec: spec.time_zone is None or spec.schedule is not None,
        ),
        Rule(
            "!has(self.output) || self.output != self.input",
            "output must differ from input.",
            lambda spec: spec.output != spec.input,
        ),
    )

    cluster: _Name = Field(description="An `AgentRaftCluster` in the same namespace.")
    pipeline: _ImportPath = Field(description="The pipeline, as `module:variable`.")
    verifier: _ImportPath | None = Field(
        default=None, description="The default verifier, as `module:variable`."
    )
    input: _Input = Field(
        description="Parquet, JSONL or CSV files: an S3, GCS or Azure URL, or a path in a volume."
    )
    output: _Location | None = Field(
        default=None,
        description="Where to export the results. `{batch}` is replaced by the batch's name.",
    )
    overwrite: bool | None = Field(
        default=None,
        description="Whether to replace an output that another batch wrote, as on a schedule.",
    )
    id_column: str | None = Field(
        default=None,
        min_length=1,
        max_length=256,
        description="The column that identifies a row. By default, the whole row does.",
    )
    columns: list[Annotated[str, Field(min_length=1, max_length=256)]] | None = Field(
        default=None,
        min_length=1,
        max_length=256,
        description="The input columns to read, besides the id and the goal. By default, all.",
    )
    goal: str | None = Field(
        default=None,
        min_length=1,
        max_length=4096,
        description="The goal of every row. By default, the column `goal`.",
    )
    budget: BatchBudget | None = Field(
        default=None, description="The limits on what all rows together may spend."
    )
    max_concurrency: int | None = Field(
        default=None, ge=1, description="The ceiling of the adaptive number of rows in progress."
    )
    max_failure_rate: float | None = Field(
        default=None,
        ge=0,
        le=1,
        description="The share of failed rows at which the batch pauses. By default, nearly all.",
    )
    allow: list[Risk] | None = Field(
        default=None,
        max_length=len(RISKS),
        description="The risks to accept if the batch continues with another input or image.",
    )
    schedule: str | None = Field(
        default=None,
        pattern=r"^(@(yearly|monthly|weekly|daily|hourly)|[-\w*?/,]+( [-\w*?/,]+){4})$",
        max_length=128,
        description="A cron schedule. Each execution is a new batch.",
    )
    time_zone: str | None = Field(
        default=None, max_length=64, description="The time zone of the schedule."
    )
    suspend: bool = Field(default=False, description="Whether to stop starting rows.")
    backoff_limit: int = Field(
        default=10, ge=0, description="How often the Job is retried, such as after a lost head."
    )


class Metadata(Model):
    """The part of an object's metadata that rendering uses."""

    model_config = ConfigDict(extra="ignore")

    name: str
    namespace: _Name = "default"
    uid: str = ""


class Resource(Model):
    """The fields that both resources have."""

    api_version: Literal["agentraft.io/v1alpha1"]
    metadata: Metadata

    @property
    def name(self) -> str:
        """The name of the object."""
        return self.metadata.name

    @property
    def namespace(self) -> str:
        """The namespace of the object."""
        return self.metadata.namespace

    @classmethod
    def parse(cls, document: Mapping[str, Any]) -> Self:
        """Validate an object from a file or from the API server, ignoring its status.

        Raises:
            InvalidConfig: The object is invalid. The message lists every invalid field.
        """
        try:
            return cls.model_validate({k: v for k, v in document.items() if k != "status"})
        except ValidationError as error:
            problems = "; ".join(
                ": ".join(filter(None, [".".join(map(str, problem["loc"])), problem["msg"]]))
                for problem in error.errors()
            ).replace("Value error, ", "")
            raise InvalidConfig(f"Invalid {cls.__name__}: {problems}") from None


class AgentRaftCluster(Resource):
    """A Ray cluster for AgentRaft, with its store, secrets and network policies."""

    # KubeRay limits the name of a RayService to 47 characters, and "-api" is appended.
    rules = (_name_rule(40),)

    kind: Literal["AgentRaftCluster"]
    spec: ClusterSpec


class AgentRaftBatch(Resource):
    """A pipeline that runs once for each row of a table, optionally on a schedule."""

    # Kubernetes limits the name of a CronJob to 52 characters.
    rules = (_name_rule(52),)

    kind: Literal["AgentRaftBatch"]
    spec: BatchSpec
