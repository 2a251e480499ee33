"""Commands that set up a project: init, config and completion."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.shell_completion import get_completion_class

from agentraft_ray._cli.options import json_option
from agentraft_ray._cli.output import Printer

if TYPE_CHECKING:
    from agentraft_ray._settings import Setting

__all__ = ["completion", "config", "init"]

_TEMPLATE = Path(__file__).parent / "project"
_NAMES = {
    "gitignore": ".gitignore",
    "pipeline.py.txt": "pipeline.py",
    "test_pipeline.py.txt": "test_pipeline.py",
}


@click.command()
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@json_option
def init(directory: Path, printer: Printer) -> None:
    """Create a project with a three-step example pipeline, a test and a configuration file.

    \b
    Examples:
      agentraft init demo && cd demo
      agentraft run memo --goal "rollbacks"
    """  # noqa: D301
    created = []
    files = {
        file: directory / _NAMES.get(file.name, file.name)
        for file in sorted(_TEMPLATE.iterdir())
        if file.is_file()
    }
    existing = [str(target) for target in files.values() if target.exists()]
    if existing:
        raise click.UsageError(f"{existing[0]} already exists. Choose another directory.")
    directory.mkdir(parents=True, exist_ok=True)
    for source, target in files.items():
        target.write_text(source.read_text())
        created.append(str(target))
    if printer.as_json:
        printer.document({"directory": str(directory), "files": created})
        return
    for name in created:
        printer.line(f"  {name}")
    printer.line(f'\ncd {directory}\nagentraft run memo --goal "rollbacks"')


@click.group()
def config() -> None:
    """Show the settings and where they come from."""


@config.command()
@click.option(
    "--sources", is_flag=True, help="Also show the source and description of each setting."
)
@click.option(
    "--config",
    "file",
    type=click.Path(exists=True, dir_okay=False),
    help="A configuration file to use instead of agentraft.toml.",
)
@json_option
def show(sources: bool, file: str | None, printer: Printer) -> None:
    """Show every setting of the store, the cluster and the server. Secrets are masked.

    In order of precedence, settings come from command-line options, environment variables (such as
    AGENTRAFT_WORKERS and AGENTRAFT_SERVE_PORT), agentraft.toml or the file in AGENTRAFT_CONFIG, and
    [tool.agentraft] in pyproject.toml.

    \b
    Examples:
      agentraft config show --sources
      agentraft config show --json | jq .serve.port
    """  # noqa: D301
    from agentraft_ray._settings import ClusterSettings, explain  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415

    if file is not None:
        os.environ["AGENTRAFT_CONFIG"] = file
    found = {"store and cluster": explain(ClusterSettings), "serve": explain(ServeSettings)}
    if printer.as_json:
        names = {"store and cluster": "cluster", "serve": "serve"}
        document = {
            names[title]: {setting.name: _displayed(setting, sources) for setting in settings}
            for title, settings in found.items()
        }
        printer.document(document)
        return
    for title, settings in found.items():
        printer.line(f"[{title}]")
        if sources:
            printer.table(
                ("setting", "value", "from", "meaning"),
                [
                    (setting.name, setting.value, setting.source, setting.meaning)
                    for setting in settings
                ],
            )
        else:
            printer.table(
                ("setting", "value"), [(setting.name, setting.value) for setting in settings]
            )
        printer.line()


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for a shell.

    \b
    Examples:
      eval "$(agentraft completion bash)"                       # now
      agentraft completion fish > ~/.config/fish/completions/agentraft.fish
    """  # noqa: D301
    from agentraft_ray._cli.main import cli  # noqa: PLC0415 - circular import

    found = get_completion_class(shell)
    assert found is not None
    click.echo(found(cli, {}, "agentraft", "_AGENTRAFT_COMPLETE").source())


def _displayed(setting: Setting, sources: bool) -> object:
    value = (
        setting.value
        if isinstance(setting.value, int | float | str | bool | None)
        else _plain(setting.value)
    )
    return (
        {"value": value, "source": setting.source, "meaning": setting.meaning} if sources else value
    )


def _plain(value: object) -> object:
    if isinstance(value, dict):
        return {
            name: item.model_dump(mode="json") if hasattr(item, "model_dump") else str(item)
            for name, item in value.items()
        }
    return list(value) if isinstance(value, tuple) else str(value)
