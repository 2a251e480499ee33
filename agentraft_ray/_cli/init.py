"""The `init` command, which creates an example project."""

from pathlib import Path

import click

from agentraft_ray._cli.options import json_option
from agentraft_ray._cli.output import Printer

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
    """Create a project with a three-step example pipeline, its tasks, a test and settings.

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
        target.write_bytes(source.read_bytes())
        created.append(str(target))
    if printer.as_json:
        printer.document({"directory": str(directory), "files": created})
        return
    for name in created:
        printer.line(f"  {name}")
    printer.line(f'\ncd {directory}\nagentraft run memo --goal "rollbacks"')
