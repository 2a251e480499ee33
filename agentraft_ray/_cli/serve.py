"""The `serve` command, and the monitor of `review --web`."""

import sys
import webbrowser
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.options import json_option, store_options
from agentraft_ray._cli.output import Printer
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.import_paths import add_project_to_path

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.serve._server import ListenAddress


@click.command()
@click.option(
    "--host",
    help=(
        "The address to listen on (default 127.0.0.1). Non-loopback addresses require "
        "--tokens-file."
    ),
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    help="The port (default 8700). 0 selects a free port.",
)
@click.option(
    "--pipeline",
    "pipelines",
    multiple=True,
    metavar="MODULE:PIPELINE",
    help="A pipeline that clients may run, in addition to [serve.pipelines]. May be repeated.",
)
@click.option(
    "--tokens-file",
    type=click.Path(path_type=Path),
    help="A file with one line 'NAME SCOPES SHA256' for each access token.",
)
@click.option(
    "--new-token",
    metavar="NAME",
    help="Create a token, print it and its line for --tokens-file, and exit.",
)
@click.option(
    "--scope",
    "scopes",
    multiple=True,
    type=click.Choice(["read", "submit", "operate", "overrule"]),
    help="A scope of the new token (default: all). May be repeated.",
)
@click.option(
    "--allow-host",
    "hosts",
    multiple=True,
    help="A host name that clients use to reach the server. May be repeated.",
)
@click.option(
    "--cluster",
    is_flag=True,
    help="Execute runs on a cluster. The server joins a running cluster or launches a new one.",
)
@click.option("--ray-serve", is_flag=True, help="Deploy the server on the cluster with Ray Serve.")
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
    deployment: ClusterSettings,
) -> None:
    """Serve the HTTP API and the monitor.

    The server executes submitted runs in this process, or on a cluster with --cluster. It also
    adopts runs of the same pipelines that have no owner. Ctrl-C suspends the runs in progress, and
    the next `serve` resumes them.

    Clients can run only the listed pipelines, and every request needs a token. If you configure no
    tokens, the server accepts only local connections and generates a token at startup. That token
    is part of the monitor's link, and --json prints it.

    \b
    Examples:
      agentraft serve
      agentraft serve --new-token ann --scope read --scope operate
      agentraft serve --host 0.0.0.0 --tokens-file t --allow-host a.example
    """  # noqa: D301
    if new_token is not None:
        _print_token(printer, new_token, scopes)
        return
    add_project_to_path()
    if ray_serve:
        extras = ["ray-serve"]
    elif cluster:
        extras = ["cluster", "serve"]
    else:
        extras = ["serve"]
    require_extra("The HTTP server", *extras)
    from agentraft_ray._settings import load_settings  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415

    given: dict[str, Any] = {
        "host": host,
        "port": port,
        "tokens_file": tokens_file,
        "allowed_hosts": hosts or None,
    }
    given = {name: value for name, value in given.items() if value is not None}
    listed = {
        name: entry.model_dump() for name, entry in load_settings(ServeSettings).pipelines.items()
    }
    settings = load_settings(
        ServeSettings, **given, pipelines={**listed, **{path: {"path": path} for path in pipelines}}
    )
    if cluster or ray_serve:
        from agentraft_ray._cli.cluster import use_local_ray  # noqa: PLC0415

        deployment = use_local_ray(deployment)
    if ray_serve:
        from agentraft_ray.serve import _ray_serve as on_ray  # noqa: PLC0415

        on_ray.run(settings, deployment, lambda address: _print_address(printer, address))
        return
    from agentraft_ray.serve._server import run  # noqa: PLC0415

    if cluster:
        from agentraft_ray.serve._cluster_host import cluster_services  # noqa: PLC0415

        opening = cluster_services(settings, deployment)
    else:
        from agentraft_ray.serve._services import local_services  # noqa: PLC0415

        opening = local_services(settings, deployment)
    run(settings, opening, lambda address: _print_address(printer, address))


def run_monitor(
    printer: Printer, deployment: ClusterSettings, port: int, route: str, *, opens: bool
) -> None:
    """Serve the monitor on loopback until Ctrl-C, and commit the values that it accepts."""
    require_extra("The monitor", "serve")
    from agentraft_ray._cli.continuing import DecidedRuns  # noqa: PLC0415
    from agentraft_ray._settings import load_settings  # noqa: PLC0415
    from agentraft_ray.serve._server import run  # noqa: PLC0415
    from agentraft_ray.serve._services import local_services  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415

    # Regardless of [serve], the monitor accepts only local connections and starts no new runs.
    overrides: dict[str, Any] = {
        "pipelines": {},
        "tokens_file": None,
        "tokens": None,
        "proxy_token": "",
        "approvers": 1,
    }
    settings = load_settings(ServeSettings, host="127.0.0.1", port=port).model_copy(
        update=overrides
    )

    with TemporaryDirectory(prefix="agentraft-") as private:

        def ready(address: ListenAddress) -> None:
            address = replace(address, route=route)
            _print_address(printer, address)
            if opens:
                webbrowser.open(_write_redirect_page(address, Path(private)))

        run(settings, local_services(settings, deployment, DecidedRuns), ready)


def _print_address(printer: Printer, address: ListenAddress) -> None:
    if printer.as_json:
        printer.document({"url": address.url} | ({"token": address.token} if address.token else {}))
    else:
        printer.line(
            f"Monitor: {address.link}\nAPI:     {address.url}/v1/openapi.json\nPress Ctrl-C to "
            "stop."
        )
    sys.stdout.flush()


def _write_redirect_page(address: ListenAddress, private: Path) -> str:
    """Write a page that redirects to the monitor, and return its URL.

    The link contains a token. Other users can read a browser's command line, but not this folder.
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
        "The token is shown only once. Keep it secret, and add this line to the tokens file:"
    )
    printer.note(line)
