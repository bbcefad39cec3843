"""The program `gossipsim` and its list of commands, which are defined in `gossipsim.cli.commands`."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from importlib.metadata import version
from typing import Annotated, Any, TextIO

import typer
from typer.core import TyperCommand

from gossipsim.cli.commands.checks import bench, check, replay, reproduce
from gossipsim.cli.commands.experiments import plan, run, slurm, watch
from gossipsim.cli.commands.listing import list_
from gossipsim.cli.commands.results import animate, cite, compare, export, report, table
from gossipsim.cli.commands.tools import doctor, new, schema, topology
from gossipsim.execution.terminal import exit_on_interrupt, run_app
from gossipsim.utils.debugger import support_debugger

app = typer.Typer(
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    help="Simulate decentralized training, in one process or many, with identical results.",
    epilog="Start with: gossipsim run pruning\n\n"
    "One process per node: torchrun --standalone --nproc_per_node=8 -m gossipsim.runner --config pruning",
)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"gossipsim {version('gossipsim')}")
        raise typer.Exit


@app.callback()
def common(
    version_: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Options of the program itself."""


class _Command(TyperCommand):
    """A command that names `--set` as the remedy for an unknown option, if it has that."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except Exception as error:
            usage: Any = error  # newer versions of typer have private copies of the classes of click
            if type(error).__name__ == "NoSuchOption" and any("--set" in param.opts for param in self.params):
                usage.message += ". A setting is changed by its path, as in --set network.nodes=16"
            raise


PANELS: dict[str, tuple[Callable[..., None], ...]] = {
    "Experiments": (run, plan, watch, slurm),
    "Results": (list_, report, table, export, compare, cite, animate),
    "Tools": (new, topology, schema, doctor),
    "Checks": (check, reproduce, replay, bench),
}

for panel, members in PANELS.items():
    for command in members:
        # The options after the script of a replay are the script's own.
        settings = {"allow_interspersed_args": command is not replay}
        name = command.__name__.removesuffix("_")
        app.command(name, cls=_Command, rich_help_panel=panel, context_settings=settings)(exit_on_interrupt(command))


def main() -> None:
    """Entry point of the program `gossipsim`."""
    warnings.showwarning = _show_warning
    with support_debugger():
        run_app(app)


def _show_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: TextIO | None = None,
    line: str | None = None,
) -> None:
    """Prints warnings of gossipsim in one line: they are about the user's files, not about a line of code."""
    text = warnings.formatwarning(message, category, filename, lineno)
    typer.echo(f"warning: {message}\n" if category.__module__.startswith("gossipsim.") else text, err=True, nl=False)
