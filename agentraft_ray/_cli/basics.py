"""The exit codes and options that `--help` needs. This module imports nothing of the runtime."""

import click

OK = 0
FAILED = 1
USAGE = 2
APPROVAL = 3
STOPPED = 4
SUSPENDED = 5
INTERRUPTED = 130

EXIT_CODES = """\b
Exit codes:
  0    success
  1    a run failed or was cancelled, or a check found a problem
  2    invalid arguments or configuration
  3    a run is waiting for an approval or an answer
  4    an open breaker or an exhausted budget stopped a run
  5    a run is waiting for a verifier or the store, and can be resumed
  130  interrupted; the runs in progress were suspended
"""

_GIVEN = "agentraft.store_options"
_STORE_OPTIONS = {
    "store": ("URL", "A Redis or Valkey server, or 'embedded' for a local server (the default)."),
    "directory": (
        "PATH",
        "The embedded store's directory (default: the project's, or yours).",
    ),
    "prefix": ("TEXT", "The prefix of the store's keys (default agentraft)."),
    "durability": ("LEVEL", "fsync (the default), replicated(n), memory or trust-server."),
    "config": ("FILE", "A settings file to use instead of agentraft.toml."),
}


def store_parameters(*, hidden: bool) -> list[click.Parameter]:
    """Return the options that select the store. `given_store_options` returns their values."""

    def keep(ctx: click.Context, option: click.Parameter, value: str | None) -> None:
        if value is not None:
            ctx.meta.setdefault(_GIVEN, {})[option.name] = value

    return [
        click.Option(
            [f"--{name}"],
            metavar=metavar,
            help=text,
            hidden=hidden,
            callback=keep,
            expose_value=False,
        )
        for name, (metavar, text) in _STORE_OPTIONS.items()
    ]


def given_store_options() -> dict[str, str]:
    """Return the store's options from before and after the current command."""
    return dict(click.get_current_context().meta.get(_GIVEN, {}))
