"""The commands `agentraft kubernetes ...`: the operator, and manifests for use without it."""

import sys
from pathlib import Path
from typing import Any

import click

from agentraft_ray._cli.kubernetes_job import run_until_signal
from agentraft_ray._cli.options import check_outputs
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.text_files import read_text_file
from agentraft_ray.cluster.kubernetes._objects import Manifest
from agentraft_ray.cluster.kubernetes._operator import OperatorSettings, run_operator
from agentraft_ray.cluster.kubernetes._render import render_batch, render_components
from agentraft_ray.cluster.kubernetes._render_secrets import generate_secrets
from agentraft_ray.cluster.kubernetes._resources import AgentRaftBatch, AgentRaftCluster
from agentraft_ray.errors import InvalidConfig


@click.group()
def kubernetes() -> None:
    """Deploy on Kubernetes, with the operator or with plain manifests."""


@kubernetes.command()
@click.option("--namespace", help="The namespace of the resources to manage (default: all).")
@click.option(
    "--interval",
    "interval_s",
    type=click.FloatRange(0, min_open=True),
    default=5.0,
    show_default=True,
    help="Seconds between two passes over all resources.",
)
@click.option(
    "--lease-duration",
    "lease_duration_s",
    type=click.IntRange(1),
    default=15,
    show_default=True,
    help="Seconds after which another replica replaces a leader that has stopped.",
)
@click.option(
    "--health-host", default="127.0.0.1", show_default=True, help="The address of /healthz."
)
@click.option(
    "--health-port",
    type=click.IntRange(0, 65_535),
    default=8081,
    show_default=True,
    help="The port of /healthz.",
)
def operator(**options: Any) -> None:
    """Run the operator. The Helm chart runs this command.

    It uses the pod's service account or KUBECONFIG, and keeps its Lease in their namespace.

    \b
    Examples:
      agentraft kubernetes operator --namespace agentraft
    """  # noqa: D301
    run_until_signal(lambda: run_operator(OperatorSettings(**options)), 0)


@kubernetes.command()
@click.argument(
    "files", nargs=-1, required=True, type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option(
    "--output-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write one file for each component there, instead of printing the manifests.",
)
@click.option("--secrets", is_flag=True, help="Print new random Secrets for the cluster instead.")
def render(files: tuple[Path, ...], output_dir: Path | None, secrets: bool) -> None:
    """Render plain manifests, for use without the operator.

    The files must contain one AgentRaftCluster, and may contain AgentRaftBatch resources for it.
    The manifests contain no secrets. Pipe the output of --secrets to `kubectl create -f -`, which
    never replaces an existing Secret.

    \b
    Examples:
      agentraft kubernetes render cluster.yaml --secrets | kubectl create -f -
      agentraft kubernetes render cluster.yaml batch.yaml --output-dir manifests
    """  # noqa: D301
    if secrets and output_dir is not None:
        raise click.UsageError("Pass either --secrets or --output-dir.")
    cluster, batches = _read(files)
    if secrets:
        if sys.stdout.isatty():
            raise click.UsageError("The output contains secrets. Pipe it to `kubectl create -f -`.")
        click.echo(_to_yaml(generate_secrets(cluster)), nl=False)
        return
    components = render_components(cluster)
    components |= {f"batch-{batch.name}": render_batch(batch, cluster) for batch in batches}
    if output_dir is None:
        click.echo(_to_yaml([item for items in components.values() for item in items]), nl=False)
        return
    check_outputs((output_dir / f"{name}.yaml" for name in components), files)
    try:
        output_dir.mkdir(parents=True, exist_ok=True)
        for name, items in components.items():
            (output_dir / f"{name}.yaml").write_text(_to_yaml(items), encoding="utf-8")
    except OSError as error:
        raise InvalidConfig(f"Cannot write the manifests to --output-dir: {error}.") from None


def _read(files: tuple[Path, ...]) -> tuple[AgentRaftCluster, list[AgentRaftBatch]]:
    clusters = []
    batches = []
    for file in files:
        for document in _from_yaml(file):
            kind = document.get("kind") if isinstance(document, dict) else type(document).__name__
            if kind == "AgentRaftCluster":
                clusters.append(AgentRaftCluster.parse(document))
            elif kind == "AgentRaftBatch":
                batches.append(AgentRaftBatch.parse(document))
            else:
                raise InvalidConfig(
                    f"{file}: kind must be AgentRaftCluster or AgentRaftBatch, got {kind!r}."
                )
    if len(clusters) != 1:
        raise InvalidConfig(f"The files must contain one AgentRaftCluster, got {len(clusters)}.")
    _check_batches(batches, clusters[0])
    return clusters[0], batches


def _check_batches(batches: list[AgentRaftBatch], cluster: AgentRaftCluster) -> None:
    names = [batch.name for batch in batches]
    if len(set(names)) < len(names):
        raise InvalidConfig(f"Batches must have unique names, got {', '.join(names)}.")
    for batch in batches:
        if (batch.namespace, batch.spec.cluster) != (cluster.namespace, cluster.name):
            raise InvalidConfig(
                f"The cluster of batch {batch.name!r} must be {cluster.namespace}/{cluster.name}, "
                f"got {batch.namespace}/{batch.spec.cluster}."
            )


def _from_yaml(file: Path) -> list[Manifest]:
    with importing_extra("agentraft kubernetes", "kubernetes"):
        import yaml  # noqa: PLC0415 - --help must work without the extra
    try:
        return [item for item in yaml.safe_load_all(read_text_file(file)) if item is not None]
    except yaml.YAMLError as error:
        raise InvalidConfig(f"{file} must be valid YAML: {error}") from None


def _to_yaml(items: list[Manifest]) -> str:
    with importing_extra("agentraft kubernetes", "kubernetes"):
        import yaml  # noqa: PLC0415 - --help must work without the extra

    def represent_text(dumper: yaml.SafeDumper, text: str) -> yaml.Node:
        return dumper.represent_scalar("tag:yaml.org,2002:str", text, "|" if "\n" in text else None)

    dumper = type("Dumper", (yaml.SafeDumper,), {"ignore_aliases": lambda *_: True})
    yaml.add_representer(str, represent_text, Dumper=dumper)
    return str(yaml.dump_all(items, Dumper=dumper, sort_keys=False, width=100))
