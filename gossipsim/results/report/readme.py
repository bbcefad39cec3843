"""The README.md of an experiment."""

from pathlib import Path

from gossipsim.results.files import write_text
from gossipsim.results.reading import Results, load_whole
from gossipsim.results.report.provenance import Provenance, count_states, format_command, format_count, read_environment
from gossipsim.utils.text import escape_markdown

_README = """\
# {title}

{count} ({states}). Open `report.html` for the results.

## How to reproduce

{fence}sh
{command}
{fence}

- gossipsim {version}; versions and hardware are in `env.json`.
- Experiment key {key}: {key_meaning}

## Layout

| path | contents |
|---|---|
| `config.json` | the configuration of the latest command; `config_1.json`, ... are earlier ones |
| `resolved.json` | all runs, with every default filled in, in order |
| `env.json` | command, commit, versions, hardware |
| `command.txt` | the command with the arguments of a script, if it has any; only the owner can read it |
| `code/` | the calling script and your own modules, if there are any |
| `summary.json` | status of the runs, best values |
| `results.csv` | one row per run: last and best value of each metric |
| `results_mean.csv` | one row per cell: mean, standard deviation, half the 95% confidence interval |
| `tables/<task>/<model>.tex`, `.md` | tables for papers, more in `<model>/`; `gossipsim table` creates others |
| `report.html` | one self-contained page: tables, curves, topologies, data |
| `plots/<name>.png`, `.pdf`, `.svg` | the figures defined in the configuration |
| `plots/<task>/<model>/` | curves, also against bytes and simulated time; `steps/`: metrics logged per step |
| `plots/<task>/partition*.*` | samples of each class on each node |
| `runs/<task>/<model>/<optimizer>/<cell>/seed_<s>/` | one run: |
| `... run.json` | configuration, key, status and error |
| `... history.jsonl`, `steps.jsonl` | one record per evaluation, and per logged step |
| `... nodes.jsonl` | snapshots of the nodes: distance to the mean and, at evaluations, their own metrics |
| `... timing.jsonl` | cumulative seconds and real bytes; kept apart, since all other files are reproducible |
| `... parameters.npz` | `params`: final parameters, one row per node |
| `... manifest.json` | size and SHA-256 of each file; a run whose files have changed is repeated |
| `... summary.json` | last and best metrics, `params_sha256`, split, classes per node, network |

Diverged runs count as results. Means exclude them, and their number is reported.
"""

_KEY_MEANING = """\
the hash of everything that determines the results.
- Runs with the same key produce bitwise identical results on the same CPU type and software versions, in one process,
  in many, and under torchrun. To verify, compare `params_sha256` in the `summary.json` of each run."""

_SECRET_NOISE = """
- Private runs are an exception, unless they are `seeded`: their noise differs every time."""

_OWN_LOOP_KEY_MEANING = """\
the hash of the settings. It does not cover your data or code.
- The records come from your own training loop, and are in `history.jsonl`. Parameters are not stored; `params_sha256`
  is the hash of those of rank 0. `gossipsim report` on this folder makes `report.html`, the plots and the tables."""


def write_readme(source: Path | str | Results) -> Path:
    """Writes the README.md of an experiment: how to reproduce it and what its files are."""
    results = load_whole(source)
    provenance = Provenance.of(results)
    command = format_command(read_environment(results))  # as in the env.json beside it
    states = count_states(results)
    key_meaning = _OWN_LOOP_KEY_MEANING if any(run.own_loop for run in results.runs) else _KEY_MEANING
    if provenance.has_secret_noise:
        key_meaning += _SECRET_NOISE
    text = _README.format(
        title=escape_markdown(results.name or results.directory.name),
        count=format_count(len(results.runs), "run"),
        states=escape_markdown(", ".join(f"{count} {status}" for status, count in states.items()) or "none planned"),
        command=" ".join(command.splitlines()),
        fence="`" * max(3, 1 + command.count("`")),  # no line of the command can end the block
        version=escape_markdown(provenance.version),
        key=f"`{results.key}`" if results.key.isalnum() else escape_markdown(results.key),
        key_meaning=key_meaning,
    )
    path = results.directory / "README.md"
    write_text(path, text)
    return path
