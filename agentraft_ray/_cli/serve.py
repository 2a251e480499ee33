"""Commands that serve: the HTTP API with the monitor, and the monitor alone."""

from __future__ import annotations

import sys
import webbrowser
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.options import json_option, store_options
from agentraft_ray._cli.output import Printer
from agentraft_ray.extras import require_extra

if TYPE_CHECKING:
    from agentraft_ray.cluster._settings import ClusterSettings
    from agentraft_ray.serve._server import ListenAddress

__all__ = ["monitor", "serve"]


@click.command()
@click.option(
    "--host", help="Where to listen (default 127.0.0.1); beyond loopback only with --tokens-file."
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    help="The port (default 8700); 0 takes one that is free.",
)
@click.option(
    "--pipeline",
    "pipelines",
    multiple=True,
    metavar="MODULE:PIPELINE",
    help="What may be submitted, besides [serve.pipelines].",
)
@click.option(
    "--tokens-file",
    type=click.Path(path_type=Path),
    help="Who may do what: a line 'NAME SCOPES SHA256' for each token.",
)
@click.option(
    "--new-token",
    metavar="NAME",
    help="Make a token: print it, and its line for --tokens-file; serves nothing.",
)
@click.option(
    "--scope",
    "scopes",
    multiple=True,
    type=click.Choice(["read", "submit", "operate"]),
    help="Of the new token (default: all).",
)
@click.option(
    "--allow-host", "hosts", multiple=True, help="A name under which the server is reached."
)
@click.option(
    "--cluster", is_flag=True, help="Let a cluster drive the runs: join it, or launch one."
)
@click.option("--ray-serve", is_flag=True, help="Serve by Ray Serve, on the cluster.")
@json_option
@store_options
def serve(
    host: str | None,
    port: int | None,
    pipelines: tuple[str, ...],
    tokens_file: Path | None,
    new_token: str | None,
    scopes: tuple[str, ...],
    hosts: tuple[str, ...],
    cluster: bool,
    ray_serve: bool,
    printer: Printer,
    place: ClusterSettings,
) -> None:
    """Serve the HTTP API and the monitor. Submitted runs are executed here (or, with --cluster, by
    a cluster); so are runs of the same pipelines that have no owner. Ctrl-C suspends the runs in
    progress; the next `serve` resumes them.

    Only pipelines that are listed can be submitted. Every request needs a token. Without tokens of
    your own the server only listens to this machine, and makes one when it starts: it is in the
    link to the monitor, and --json prints it.

    \b
    Examples:
      agentraft serve
      agentraft serve --new-token ann --scope read --scope operate
      agentraft serve --host 0.0.0.0 --tokens-file t --allow-host a.example
    """
    if new_token is not None:
        _print_token(printer, new_token, scopes)
        return
    sys.path.insert(0, str(Path.cwd()))
    extras = ["ray-serve"] if ray_serve else ["cluster", "serve"] if cluster else ["serve"]
    require_extra("The HTTP server", *extras)
    from agentraft_ray.cluster._settings import made  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415

    given: dict[str, Any] = {
        "host": host,
        "port": port,
        "tokens_file": tokens_file,
        "allowed_hosts": hosts or None,
    }
    given = {name: value for name, value in given.items() if value is not None}
    listed = {name: one.model_dump() for name, one in made(ServeSettings).pipelines.items()}
    settings = made(
        ServeSettings, **given, pipelines={**listed, **{path: {"path": path} for path in pipelines}}
    )
    if cluster or ray_serve:
        from agentraft_ray._cli.cluster import find_here  # noqa: PLC0415

        find_here(place, place.name)
    if ray_serve:
        from agentraft_ray.serve import _ray_serve as on_ray  # noqa: PLC0415

        on_ray.run(settings, place, lambda address: _ready(printer, address))
        return
    from agentraft_ray.serve._server import run  # noqa: PLC0415

    if cluster:
        from agentraft_ray.serve._cluster_host import opened_on_cluster  # noqa: PLC0415

        opening = opened_on_cluster(settings, place)
    else:
        from agentraft_ray.serve._services import opened_here  # noqa: PLC0415

        opening = opened_here(settings, place)
    run(settings, opening, lambda address: _ready(printer, address))


@click.command()
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=0,
    help="The port; by default one that is free.",
)
@click.option(
    "--open/--no-open", "opens", default=True, help="Open it in a browser, where there is one."
)
@json_option
@store_options
def monitor(port: int, opens: bool, printer: Printer, place: ClusterSettings) -> None:
    """Show the runs of a store in a browser, wherever they run, and decide about them. Executes no
    runs: an approval stays in the run's inbox until a coordinator reads it.

    \b
    Examples:
      agentraft monitor
      agentraft monitor --store redis://localhost:6379/0 --port 8701 --no-open
    """
    require_extra("The monitor", "serve")
    from agentraft_ray.cluster._settings import made  # noqa: PLC0415
    from agentraft_ray.serve._server import run  # noqa: PLC0415
    from agentraft_ray.serve._services import opened_here  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415

    # Whatever [serve] contains: it answers only this machine, and imports nothing.
    nothing: dict[str, Any] = {
        "pipelines": {},
        "tokens_file": None,
        "tokens": None,
        "proxy_token": "",
        "approvers": 1,
    }
    settings = made(ServeSettings, host="127.0.0.1", port=port).model_copy(update=nothing)

    with TemporaryDirectory(prefix="agentraft-") as private:

        def ready(address: ListenAddress) -> None:
            _ready(printer, address)
            if opens:
                webbrowser.open(_way_to(address, Path(private)))

        run(settings, opened_here(settings, place), ready)


def _ready(printer: Printer, address: ListenAddress) -> None:
    if printer.as_json:
        printer.document({"url": address.url} | ({"token": address.token} if address.token else {}))
    else:
        printer.line(
            f"{address.link}  the monitor;  {address.url}/v1/openapi.json  the API;  Ctrl-C stops"
        )
    sys.stdout.flush()


def _way_to(address: ListenAddress, private: Path) -> str:
    """A page that leads to the monitor: everybody on this machine can read how a browser was
    called, but not what is in that folder.
    """
    page = private / "monitor.html"
    page.write_text(
        '<!doctype html><meta charset="utf-8"><meta http-equiv="refresh" content="0; '
        f'url={address.link}">'
    )
    return page.as_uri()


def _print_token(printer: Printer, name: str, scopes: tuple[str, ...]) -> None:
    from agentraft_ray.serve._auth import SCOPES, new_token  # noqa: PLC0415

    secret, line = new_token(name, scopes or SCOPES)
    if printer.as_json:
        printer.document({"token": secret, "line": line})
        return
    printer.line(secret)
    printer.note(
        "this is shown once; keep it secret. The line that makes it known, for the file of tokens:"
    )
    printer.note(line)
