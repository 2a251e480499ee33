"""Groups of benchmarks that import only the selected one."""

import pkgutil
from collections.abc import Mapping
from typing import NamedTuple

import click

from agentraft_ray._util.extras import require_extra


class Entry(NamedTuple):
    """A command's `module:name` below `benchmarks`, its summary, and the extras that it needs."""

    path: str
    help: str
    extras: tuple[str, ...] = ()


class Suite(click.Group):
    """A group of commands. The first one runs if the arguments name none."""

    def __init__(self, summary: str, entries: Mapping[str, Entry | Suite]) -> None:
        self.entries = entries
        self._default = next(iter(entries))
        super().__init__(
            help=summary,
            epilog=f"The default command is {self._default}. Each command has its own --help.",
            subcommand_metavar="[COMMAND] [ARGS]...",
            context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
        )

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names):
            args = [self._default, *args]
        return super().parse_args(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        entry = self.entries.get(cmd_name)
        if not isinstance(entry, Entry):
            return entry
        require_extra(f"{ctx.command_path} {cmd_name}", *entry.extras)
        command: click.Command = pkgutil.resolve_name(f"benchmarks.{entry.path}")
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, entry.help or "") for name, entry in self.entries.items()])
