"""Result files: the directories of experiments and runs, reading them back, and tables across seeds.

A workflow contains experiments ``exp_0001, exp_0002, ...``. An experiment contains its runs,
``runs/<task>/<model>/<optimizer>/<cell>/seed_<s>/``, and the tables made from them. This package works on files only:
it does not import torch, and trains nothing.

Reading
    reading             an experiment as `Results`
    study               the interface through which views read it
    cells               runs, and the cells of their seeds
    recorded_run        the interface through which metrics read a run
    coordinates         the settings of a cell
    labels              labels of swept values
    short_labels        long default labels, shortened for display
    cell_names          the names of cells in every view
    matching            selects runs by their settings
    hints               hints for common mistakes
    networks            the network that a run has used

One number per run
    metrics             names, labels and directions
    run_metrics         reads any metric of a run
    targets             the cost of a target
    convergence         the verdict of `gs.minimize`
    arrival             the evaluation at which a run has converged
    negative_errors     errors that are below zero by more than rounding
    statistics          means, intervals and tests over seeds

The verdict on a sweep
    lead                the primary metric
    rivals              the cells that compete
    contest             the ranking of rivals, and its significance
    races               the ranking by the cost to reach an accuracy
    rank_by             the quantity that the user ranks by
    effects             the tests of a swept setting
    selection           the winners of tuning
    frontier            the Pareto frontier of quality and cost
    baselines           each method against a baseline
    comparison          two experiments, cell by cell

Caveats
    feasible_sets       which runs have the same sets
    caveats             the caveats that every view shows
    differences         what else differs between two cells
    disparity_notes     the sentences about that, for many cells
    budgets             budgets that were not spent
    short_rounds        a shorter last round
    within_round        evaluations within a round
    running_statistics  averaged statistics of BatchNorm
    batch_sizes         evaluations in batches of different sizes
    failures            why a run has diverged or failed
    setbacks            runs that end worse than they began
    versions            differing versions of libraries
    run_warnings        merges the warnings of runs

Tables
    tables              results.csv, results_mean.csv and exports
    csv_format          rows as CSV
    numbers             numbers as text
    long_format         one row per number

Files
    files               names, paths and atomic writes
    manifest            the sizes and digests of a result's files
    run_record          run.json
    states              the states of a run
    lock                one launcher per experiment
    existing            the runs that an experiment already has
    inventory           the experiments below a folder, for `gossipsim list`
    derived             removes outdated tables and plots

Views
    report/             headlines, figures and the HTML report

Sharing
    sharing             copies of a study
    archive             a study in one file
    private_paths       hides the paths of a machine
    private_arguments   hides the arguments of a script
"""

from gossipsim.results.cells import Cell, Run
from gossipsim.results.cells import list_recorded_metrics as recorded
from gossipsim.results.files import replace_atomically as replacing
from gossipsim.results.files import write_text
from gossipsim.results.manifest import ChangedResult
from gossipsim.results.manifest import write_manifest as seal
from gossipsim.results.matching import run_matches as matches
from gossipsim.results.reading import Results, load
from gossipsim.results.selection import Candidate, Selection
from gossipsim.results.statistics import Comparison, Summary, compare, summarize
from gossipsim.results.tables import export
from gossipsim.results.targets import get_target_costs as reached
from gossipsim.utils.write_errors import CannotWrite, Changed

__all__ = [
    "Candidate",
    "CannotWrite",
    "Cell",
    "Changed",
    "ChangedResult",
    "Comparison",
    "Results",
    "Run",
    "Selection",
    "Summary",
    "compare",
    "export",
    "load",
    "matches",
    "reached",
    "recorded",
    "replacing",
    "seal",
    "summarize",
    "write_text",
]
