"""A user's table as the task of a linear model, with its optimum.

    f = mean_i f_i,  f_i(x) = mean over node i's samples of loss(<a, x>, target) + l2/2 ||x||^2

The losses are those of :mod:`gossipsim.tasks.linear_problem`. f weights nodes equally, not samples: the optimum depends
on the shards. One node: regularized logistic regression, least squares, ...
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.sparse import csr_array, diags_array
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from gossipsim.data.forms import select_held_out_shares, split_rows
from gossipsim.data.groups import Groups
from gossipsim.data.ratings import reads_ratings
from gossipsim.data.sparse import SparseRows
from gossipsim.data.stand_ins import join_node_datasets, number_shards
from gossipsim.spec.built import notes_state
from gossipsim.spec.ranges import NonNegative, Positive
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.classification import accuracy
from gossipsim.tasks.closed_form import ClosedForm
from gossipsim.tasks.linear_optimum import find_constrained_optimum, find_hinge_optimum, find_optimum
from gossipsim.tasks.linear_problem import (
    CLASSIFICATION_LOSSES,
    EmpiricalRisk,
    Name,
    Objective,
    Readout,
    detect_readout,
    weigh_samples,
)
from gossipsim.tasks.node_files import (
    check_held_out,
    is_per_node_path,
    list_node_paths,
    read_node_tables,
    unite_categories,
)
from gossipsim.tasks.table_targets import Targets
from gossipsim.tasks.task import InMemory, Optimum, Project
from gossipsim.utils.files.column_roles import Categories, Missing, Table
from gossipsim.utils.files.columns import encode_labels, to_column
from gossipsim.utils.files.paths import FileError
from gossipsim.utils.files.tables import read_tables
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.sparse_pattern import to_positions
from gossipsim.world.hosting import Hosting, get_hosting

MAX_DENSE_CELLS = 1 << 20
"""Cells up to which a sparse table is held as a dense one, which is then faster."""

MAX_SPARSE_DENSITY = 0.3
"""Share of nonzero cells from which a table of any size is held as a dense one."""


@dataclass(frozen=True, eq=False)
class Standardization:
    """A model's inputs are `(rows - shift) / scale`, for rows with these columns. Both arrays have the shape (d,)."""

    columns: list[str]
    shift: NDArray[Any]
    scale: NDArray[Any]


@notes_state
@keeps_arguments
@checked
class TableTask(InMemory):
    """Linear models on a table of your own: SVMlight/LIBSVM, CSV, TSV, Parquet or numpy, optionally compressed.

    Works with :class:`gossipsim.models.Vector` (no intercept, for anything but `softmax`) and with
    :class:`gossipsim.models.LogisticRegression` (a linear layer with intercepts); :meth:`find_optimum` is known for
    both.

    How files are read:

    - In SVMlight, the target is the first number of each line. In `.npz` and `.npy`, it is an array `y` or a column,
      and a matrix `X` becomes the columns `X0`, `X1`, ... Parquet needs pyarrow.
    - In text, the delimiter, decimal commas, the header and titles are detected. A guessed header is printed.
    - An index is a first column of distinct values, without a name or with one like `index`, `id` or `customer_id`. It
      is left out. At any other position it is refused, unless `leave_out` names it or is an empty list.
    - A feature that counts ten or more rows from 0 or 1 is refused in the same way, whatever its name. An only feature
      is accepted, and so are the positions of :class:`gossipsim.models.ObservedEntries`.
    - Empty cells, `?`, `NA`, `n/a`, `NaN`, `null` and spreadsheet errors count as missing. A group may be called `NA`.
    - Classes and groups are compared as they are written: `1.10` is not `1.1`, and long IDs stay distinct.
    - Lines that begin with `#` or `%` are comments if they precede the table or have a different number of cells.

    Args:
        path: Training set. A relative path starts in the working directory. With `{node}` in it, each node has its own
            file, which only its rank opens; the optimum is then unknown.
        target: Name or index (from 0) of the column to predict. Default: the column called target, label, y or class.
        objective: Loss. Default: "logistic" for two labels, "softmax" for names and for up to 20 recurring integers,
            otherwise "least_squares", as always for `ObservedEntries`.
        l2: Weight of the penalty l2/2 ||parameters||^2, which is added to every loss.
        test: Test set: a fraction of the samples, such as 0.2, or a file. A file gets the columns, labels and scales of
            the training set.
        val: Validation set, in the same form as `test`.
        standardize: Scale columns to mean 0 and variance 1 on the training set. Columns of SVMlight files keep their
            zeros and get a mean square of 1. Constant columns become ones.
        groups: Name or index of the column that groups samples for :class:`gossipsim.data.ByGroup`; not used as a
            feature. "qid" in SVMlight files.
        encoding: Encoding of a text table, such as "cp1252". Default: detected.
        delimiter: Delimiter of a text table: a character, "::" or "tab". Default: detected.
        delta: Error at which Huber's loss changes from quadratic to linear.
        leave_out: Names or indices of columns that are not features. An index column is also left out, unless this is
            an empty list.
        missing: Treatment of missing cells. "error" rejects the table, "drop" omits their rows and reports their
            number, "mean" fills in the mean of the column over the training set.
        categories: Treatment of text columns. "one-hot" encodes them, "error" rejects them.
        header: Whether the first row has the names of the columns. Default: detected.
        nodes: Number of nodes, for `{node}` in the path. Default: the number of files.

    Attributes:
        objective: The selected loss.
        classes: Labels in the order of the outputs; empty for a regression.
        columns: Names of the features; "" for unnamed ones.
        standardization: With `standardize`, the `columns`, `shift` and `scale` that new rows need; otherwise None.
        choices: The reader's guesses in one line: header, index column and categories.
        groups, test_groups: :class:`gossipsim.data.Groups` of the training and test samples, or None.

    Raises:
        ValueError: A value is out of range, or the file is not a table of numbers.
    """

    """Params besides `path` that may name a file."""

    shards: list[Tensor] | None = None
    test_shards: list[Tensor] | None = None
    standardization: Standardization | None = None

    def __init__(
        self,
        path: str,
        target: str | int | None = None,
        objective: Name | None = None,
        l2: NonNegative = 0.0,
        test: str | float | None = None,
        val: str | float | None = None,
        standardize: bool = False,
        groups: str | int | None = None,
        encoding: str | None = None,
        delimiter: str | None = None,
        *,
        delta: Positive = 1.0,
        leave_out: Sequence[str | int] | str | int | None = None,
        missing: Missing = "error",
        categories: Categories = "one-hot",
        header: bool | None = None,
        nodes: int | None = None,
    ) -> None:
        held_out, hosting = {"test": test, "val": val}, get_hosting(nodes)
        shares = select_held_out_shares(held_out)
        check_held_out(path, held_out, hosting)
        files = {role: file for role, file in held_out.items() if isinstance(file, str)}
        leave_out = [leave_out] if isinstance(leave_out, str | int) else leave_out
        options: dict[str, Any] = {"target": target, "groups": groups, "encoding": encoding, "delimiter": delimiter}
        options |= {"header": header, "leave_out": leave_out, "missing": missing, "categories": categories}
        if reads_ratings():
            objective = objective or "least_squares"
            options["has_positions"] = True
        if is_per_node_path(path):
            table, targets = self._load_node_tables(path, files, shares, objective, standardize, options, hosting)
        else:
            table, targets = self._load_table(path, files, shares, objective, standardize, options)
        self.objective, self.l2, self.delta = targets.objective, l2, delta
        self._losses = Objective(targets.objective, delta)
        self.classes, self.columns = targets.classes, table.names
        self.choices = table.choices
        self.regularizer = self._penalty if l2 else None
        self._optima: dict[tuple[str, Readout], Optimum | None] = {}
        self.unused_arguments = () if is_per_node_path(path) else ("nodes",)

    def _note_dropped_rows(self, counts: Sequence[str]) -> None:
        if dropped := list(filter(None, counts)):
            self.assumptions = (WarningText("data-reading", f'missing="drop" has dropped {", ".join(dropped)}'),)

    def _load_table(
        self,
        path: str,
        files: dict[str, str],
        shares: dict[str, float],
        objective: Name | None,
        standardize: bool,
        options: dict[str, Any],
    ) -> tuple[Table, Targets]:
        """Reads the sets from one training file and the held-out `files`."""
        tables = read_tables({"path": path} | files, **options)
        self._note_dropped_rows([_count_dropped(file, tables[role]) for role, file in ({"path": path} | files).items()])
        table = tables.pop("path")
        targets = Targets.of(table, objective)
        rows = split_rows(len(table.targets), shares)
        sets = {role: (table.features[index], targets.tensor(table)[index]) for role, index in rows.items()}
        for role, samples in tables.items():
            sets[role] = samples.features, targets.tensor(samples, f"{role}: ")
        if options["missing"] == "mean":
            sets = _impute_means(sets)
        if standardize:
            sets, self.standardization = _standardize_sets(sets, table.names)
        stays_sparse = isinstance(table.features, csr_array) and _is_sparse(table.features)
        to_tensor = SparseRows if stays_sparse else _to_dense_tensor
        tensors = {role: (to_tensor(features), labels) for role, (features, labels) in sets.items()}
        tensors = _convert_positions(tensors)
        super().__init__(tensors["train"], tensors.get("val"), tensors.get("test"), targets.outputs)
        self.groups = _select_groups(table, rows["train"])
        self.test_groups = (
            _select_groups(tables["test"]) if "test" in tables else _select_groups(table, rows.get("test"))
        )
        return table, targets

    def _load_node_tables(
        self,
        pattern: str,
        files: dict[str, str],
        shares: dict[str, float],
        objective: Name | None,
        standardize: bool,
        options: dict[str, Any],
        hosting: Hosting,
    ) -> tuple[Table, Targets]:
        """Like :meth:`_load_table`, with a training file for each hosted node. Collective."""
        if options["groups"] is not None:
            raise ValueError("groups has no effect, because each node has its own file; remove it")
        paths = {f"path of node {k}": p for k, p in enumerate(list_node_paths(pattern, hosting), hosting.hosted.start)}
        tables = read_node_tables(paths, files, hosting, **options)
        dropped = hosting.gather_nodes("dropped rows", [_count_dropped(p, tables[name]) for name, p in paths.items()])
        self._note_dropped_rows([*dropped, *(_count_dropped(file, tables[role]) for role, file in files.items())])
        targets = Targets.of_nodes([tables[name] for name in paths], objective, hosting)
        pieces: dict[str, list[tuple[Any, Tensor]]] = {}
        for name, table in tables.items():
            labels = targets.tensor(table, f"{name}: ")
            by_role = split_rows(len(labels), shares) if name in paths else {name: np.arange(len(labels))}
            for role, index in by_role.items():
                pieces.setdefault(role, []).append((table.features[index], labels[index]))
        sizes = {role: [len(labels) for _, labels in parts] for role, parts in pieces.items()}
        sets = {
            role: (np.concatenate([features for features, _ in parts]), torch.cat([labels for _, labels in parts]))
            for role, parts in pieces.items()
        }

        def add_rows(subject: str, values: Any) -> Any:
            """The column sums of the rows of all nodes, added in node order."""
            by_node = np.split(values, np.cumsum(sizes["train"])[:-1])
            sums = hosting.gather_nodes(subject, [np.ascontiguousarray(rows).sum(axis=0).tolist() for rows in by_node])
            return np.array(sums, dtype=np.float64).sum(axis=0)

        sets = _impute_means(sets, add_rows) if options["missing"] == "mean" else sets
        first_table = tables[next(iter(paths))]
        if standardize:
            sets, self.standardization = _standardize_sets(sets, first_table.names, add_rows)
        tensors = {role: (_to_dense_tensor(features), labels) for role, (features, labels) in sets.items()}
        tensors = _convert_positions(tensors)
        train, self.shards = join_node_datasets(TensorDataset(*tensors["train"]), sizes["train"], hosting)
        super().__init__(train.tensors, tensors.get("val"), tensors.get("test"), targets.outputs)
        self.groups = self.test_groups = None
        if shares.get("test"):
            self.test_shards = number_shards(sizes["test"])
        return first_table, targets

    def loss_fn(self, output: Tensor, target: Tensor) -> Tensor:
        """The mean loss of a batch, without the penalty."""
        return self._losses.loss(output, target)

    def closed_form(self, outputs: int) -> ClosedForm | None:
        """The loss with the penalty as a function of the outputs."""
        if outputs == 1:
            return None if self.objective == "softmax" else ClosedForm(self.objective, delta=self.delta, l2=self.l2)
        return ClosedForm("softmax", l2=self.l2) if self.objective in ("logistic", "softmax") else None

    def metrics_fn(self, output: Tensor, target: Tensor) -> dict[str, float]:
        """`accuracy`, or `rmse` if the targets are numbers."""
        if self.objective not in CLASSIFICATION_LOSSES:
            return {"rmse": float((output.reshape(target.shape) - target).square().mean().sqrt())}
        if output.dim() == 2 and output.shape[1] > 1:
            return {"accuracy": accuracy(output, target)}
        return {"accuracy": float(((output.reshape(target.shape) > 0) == (target > 0)).double().mean())}

    def name_metrics(self) -> tuple[str, ...] | None:
        """See :mod:`gossipsim.tasks.stacked_metrics`."""
        return ("accuracy",) if self.objective in CLASSIFICATION_LOSSES else ("rmse",)

    def optimum(self, model: nn.Module, shards: Sequence[Tensor], project: Project | None = None) -> Optimum | None:
        """The minimum of f for the nodes' `shards`, over the set that `project` maps onto; once for equal problems.

        None in three cases: the model is not linear; the classes are separable and l2 is 0, so f has no minimum; the
        hinge loss has no l2, or a set that excludes its free minimum, since gradients do not lead to its corners.
        It is also None for a file per node, since no rank has all samples.
        """
        inputs, targets = self.train.tensors
        structure = detect_readout(model, self.input_shape)
        if structure is None or self.shards is not None:
            return None
        weights = weigh_samples(shards, len(inputs))
        problem = EmpiricalRisk(self._losses, inputs, targets, weights, self.l2, *structure)
        key = hashlib.sha256(weights.numpy().tobytes()).hexdigest(), structure
        if key not in self._optima:
            self._optima[key] = find_hinge_optimum(problem) if self.objective == "hinge" else find_optimum(problem)
        unconstrained = self._optima[key]
        return unconstrained if project is None else find_constrained_optimum(problem, project, unconstrained)

    @cached_property
    def curvature(self) -> float:
        """The largest eigenvalue of the Hessian of f, with samples weighted equally; only a parabola has one."""
        inputs, targets = self.train.tensors
        if self.shards is not None or not inputs.is_floating_point():  # integers are positions in a matrix
            raise AttributeError("curvature")
        weights = torch.full((len(inputs),), 1 / len(inputs), dtype=torch.float64)
        problem = EmpiricalRisk(self._losses, inputs, targets, weights, self.l2)
        if self.objective != "least_squares" or not problem.has_few_columns:
            raise AttributeError("curvature")
        return problem.curvature

    def _penalty(self, model: nn.Module) -> Tensor:
        """l2/2 times the squared norm of all parameters."""
        return self.l2 / 2 * torch.stack([p.square().sum() for p in model.parameters()]).sum()


def _count_dropped(path: str, table: Table) -> str:
    """The dropped rows of a file, for a message; "" without any."""
    dropped = table.dropped_rows
    return f"{dropped} of {dropped + len(table.targets)} rows of {path}" if dropped else ""


def read_pairs(
    files: Mapping[str, str], count: int, target: str | int | None, hosting: Hosting
) -> dict[str, tuple[Tensor, Tensor]]:
    """(inputs, targets) of several tables with the same columns. Classes are numbered over all of them. Collective.

    The first `count` files have the training data of the hosted nodes, whose categories all tables get.
    """

    def join_columns(name: str) -> Any:
        return to_column(np.concatenate([np.asarray(getattr(table, name)) for table in tables.values()]))

    options: dict[str, Any] = {"target": target, "has_positions": reads_ratings()}
    objective: Name | None = "least_squares" if reads_ratings() else None
    if hosting.size == 1:
        tables = read_tables(files, **options)
        training = list(tables.values())[:count]
        if (known := unite_categories(training, hosting)) != training[0].categories:
            tables = read_tables(files, known_categories=known, **options)
        joined = replace(next(iter(tables.values())), targets=join_columns("targets"), labels=join_columns("labels"))
        targets = Targets.of(joined, objective)
    else:
        paths = list(files.items())
        tables = read_node_tables(dict(paths[:count]), dict(paths[count:]), hosting, **options)
        counted = list(tables.values())[: count if hosting.rank else None]  # held-out sets count once
        targets = Targets.of_nodes(counted, objective, hosting)
    return {name: (_to_dense_tensor(t.features), targets.tensor(t, f"{name}: ")) for name, t in tables.items()}


AddRows = Callable[[str, Any], Any]
"""(subject, values of the local training samples) -> their column sums over the samples of all nodes."""


def _impute_means(sets: dict[str, Any], add_rows: AddRows = lambda _, values: values.sum(axis=0)) -> dict[str, Any]:
    """All sets with the means of the training set instead of missing values."""
    features = sets["train"][0]
    if isinstance(features, csr_array):
        return sets
    present = np.isfinite(features)
    if not (counts := add_rows("present cells", present)).all():
        raise FileError("missing: a column has no value in the training set; name it in leave_out")
    mean = add_rows("sums of present cells", np.where(present, features, 0)) / counts
    return {role: (np.where(np.isfinite(values), values, mean), labels) for role, (values, labels) in sets.items()}


def _standardize_sets(
    sets: dict[str, Any], columns: Sequence[str], add_rows: AddRows | None = None
) -> tuple[dict[str, Any], Standardization]:
    """All sets with the shifts and scales of the training set; sparse ones are not shifted."""
    features = sets["train"][0]
    if isinstance(features, csr_array):
        size = np.sqrt(np.asarray(features.power(2).mean(axis=0)).ravel())
        size = np.where(size > 0, size, 1)
        scale = diags_array(1 / size)
        scaled = {role: (csr_array(values @ scale), labels) for role, (values, labels) in sets.items()}
        return scaled, Standardization(list(columns), np.zeros_like(size), size)
    if add_rows is None:
        count, mean, deviation, first = len(features), features.mean(axis=0), features.std(axis=0), features[0]
    else:
        count = add_rows("samples", np.ones(len(features)))
        mean = first = add_rows("sums", features) / count
        deviation = np.sqrt(add_rows("squares", np.square(features - mean)) / count)
    rounding = count * np.finfo(features.dtype).eps * np.abs(mean)  # what a sum of equal numbers can be off by
    constant = deviation <= rounding
    shift, size = np.where(constant, 0, mean), np.where(constant, first, deviation)
    size = np.where(size == 0, 1, size)
    scaled = {
        role: ((np.where(constant & (np.abs(values - first) <= rounding), first, values) - shift) / size, labels)
        for role, (values, labels) in sets.items()
    }
    return scaled, Standardization(list(columns), shift, size)


def _is_sparse(features: csr_array) -> bool:
    """Whether a sparse matrix is large and sparse enough to stay sparse."""
    cells = math.prod(features.shape)
    return bool(cells > MAX_DENSE_CELLS and features.nnz < MAX_SPARSE_DENSITY * cells)


def _to_dense_tensor(features: Any) -> Tensor:
    return torch.from_numpy(np.ascontiguousarray(features.toarray() if isinstance(features, csr_array) else features))


def _convert_positions(sets: dict[str, Any]) -> dict[str, Any]:
    """The (inputs, targets) of each set, with integer inputs if they are positions in a matrix."""
    if not reads_ratings():
        return sets
    return {role: (to_positions(inputs), targets) for role, (inputs, targets) in sets.items()}


def _select_groups(samples: Table, rows: Any = ...) -> Groups | None:
    """The groups of these samples."""
    if samples.groups is None or rows is None:
        return None
    names, index = encode_labels(samples.groups)
    return Groups(torch.from_numpy(index[rows]), names)
