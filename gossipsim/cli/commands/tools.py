"""The commands that help to set up an experiment: new, topology, schema and doctor."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer
from rich.console import Console

from gossipsim.cli.commands.arguments import exit_on_error, exit_with_error
from gossipsim.cli.scaffold import Kind, write_starting_files
from gossipsim.spec.ranges import MAX_NODES
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.text import format_command

if TYPE_CHECKING:
    from gossipsim.network import Network


def new(
    kind: Annotated[
        Kind,
        typer.Argument(
            help="What to create: experiment, strategy, optimizer, task, topology or partition.", metavar="KIND"
        ),
    ],
    name: Annotated[
        str, typer.Argument(help="Name of the experiment, or of the class (MyGossip) or its module (my_gossip).")
    ],
    folder: Annotated[Path, typer.Option("--output", "-o", help="Folder for the new files.", metavar="DIR")] = Path(),
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
) -> None:
    """Create an experiment file, or a component with tests and an example: gossipsim new strategy MyGossip

    `gossipsim new experiment my_first` writes my_first.json; start it with `gossipsim run my_first`. Components need no
    registration: an experiment refers to a class by its import path, e.g. my_gossip.MyGossip, and the experiment's
    folder is searched first.
    """
    with exit_on_error(ValueError, OSError):
        written = write_starting_files(kind, name, folder, force=force)
    for path in written:
        typer.echo(f"wrote {path}")
    experiment = next(path for path in written if path.suffix == ".json")
    typer.echo("\nNext:")
    typer.echo(f"  {format_command('plan', experiment)}")
    if kind != "experiment":
        typer.echo(f"  python -m pytest {shlex.quote(str(written[-1]))}")
    typer.echo(f"  {format_command('run', experiment)}")
    typer.echo(f"\nThen edit {shlex.quote(str(written[0]))}.")


_MAX_DENSE_NODES = 512  # maximum number of nodes for all measures of speed, which then take seconds
_ACCURACY, _DECAY = 1e-3, 0.99


def topology(
    name: Annotated[str, typer.Argument(help="Topology: ring, star, torus, karate, ... or a class path.")],
    n: Annotated[
        int | None, typer.Option("-n", min=1, max=MAX_NODES, help="Number of nodes.", show_default=False)
    ] = None,
    weights: Annotated[
        str | None,
        typer.Option(
            help="Class path of the mixing weights.", show_default="Metropolis-Hastings, or the topology's own"
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    plot: Annotated[
        Path | None,
        typer.Option(help="File for a drawing of the graph: .png, .pdf or .svg.", show_default=False, metavar="FILE"),
    ] = None,
) -> None:
    """Show the properties of a graph and its mixing matrix: gossipsim topology ring -n 16 --plot ring.png"""
    from gossipsim.spec.build import BuildError
    from gossipsim.spec.locate import LocateError
    from gossipsim.utils.text import format_error_line
    from gossipsim.world.memory_budget import limit_memory

    try:
        with limit_memory():
            properties = _describe_topology(name, n, weights, plot)
    except (BuildError, LocateError, ValueError) as error:
        exit_with_error(format_error_line(error))
    except MemoryError as error:  # while computing the properties; one of the graph itself is a BuildError
        exit_with_error(f"MemoryError: {format_error_line(error)}")
    if as_json:
        typer.echo(json.dumps(properties, indent=2))
        return
    width = max(map(len, properties))
    for key, value in properties.items():
        typer.echo(f"{key:<{width}}  {value:.10g}" if isinstance(value, float) else f"{key:<{width}}  {value}")
    if plot is not None:
        typer.echo(f"{'plot':<{width}}  {plot}")


def _describe_topology(name: str, n: int | None, weights: str | None, plot: Path | None) -> dict[str, Any]:
    """Properties of the graph, by default with 16 nodes if it has no fixed size. Draws it if `plot` is given."""
    from gossipsim.network import Network
    from gossipsim.network.edge_limit import check_edge_count
    from gossipsim.spec.build import build, build_callable
    from gossipsim.spec.kinds import NODE_COUNT_PARAMS
    from gossipsim.spec.locate import locate
    from gossipsim.spec.topologies import get_topology_path

    if plot is not None:
        from gossipsim.results.report.figures.topology import APERIODIC_ROUNDS, MAX_ROUNDS, check_format, draw_topology

        check_format(plot)
    path = name if "." in name else get_topology_path(name)
    sized = bool(set(NODE_COUNT_PARAMS) & set(get_signature(locate(path)).parameters))
    if n is not None and not sized:
        raise ValueError(f"{name} has a fixed number of nodes; omit -n")
    size = n or 16
    check_edge_count(path, {}, size)
    topology = build(path, seed=0, **dict.fromkeys(NODE_COUNT_PARAMS, size))
    weight_rule = None if weights is None else build_callable(weights)
    first_graph = topology.graph(0) if callable(getattr(topology, "graph", None)) else topology
    network = Network(size if sized else len(first_graph), topology, weight_rule, name=name)
    properties = network.certificate() | _measure_mixing_speed(network)
    if plot is not None:
        rounds = APERIODIC_ROUNDS if network.period is None else min(network.period, MAX_ROUNDS)
        draw_topology(plot, [network.graph(t) for t in range(rounds)], properties)
    return properties


def _measure_mixing_speed(network: Network) -> dict[str, Any]:
    """Measures of speed, for periodic networks with a doubly stochastic matrix and up to `_MAX_DENSE_NODES` nodes."""
    from gossipsim.network import exact_after
    from gossipsim.network.mixing_speed import effective_neighbours, mixing_time

    if network.period is None or network.nodes > _MAX_DENSE_NODES or not network.certificate()["doubly_stochastic"]:
        return {}
    rounds = [network.matrix(t) for t in range(network.period)]
    measures: dict[str, Any] = {"exact_after": exact_after(rounds)}
    measures |= {"accuracy": _ACCURACY, "mixing_time": mixing_time(rounds, _ACCURACY)}
    if network.period == 1:
        measures |= {"decay": _DECAY, "effective_neighbours": effective_neighbours(rounds[0], _DECAY)}
    return measures


Document = Literal["experiment", "task", "models", "optimizers"]


def schema(
    of: Annotated[
        Document, typer.Option(help="Kind of file: an experiment, or one of the three files in a task directory.")
    ] = "experiment",
) -> None:
    """Print the JSON Schema of a config file, for completion in editors: gossipsim schema > experiment.schema.json"""
    from gossipsim.spec.config.schema import build_document_schema

    typer.echo(json.dumps(build_document_schema(of), indent=2))


def doctor() -> None:
    """Show this machine's package versions, cores, GPUs and folders, e.g. for a bug report: gossipsim doctor"""
    from gossipsim.experiments.execution.environment import describe_resources

    console = Console()
    for name, value in describe_resources().items():
        console.print(f"{name:<22} {value}", highlight=False, markup=False)
