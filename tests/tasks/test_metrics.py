"""Metrics of torchmetrics get what they expect from any task, and are NaN where its targets do not define them."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from typing import Any

import pytest
import sklearn.metrics as sk
import torch
from torch import Tensor
from torch.nn import functional

from gossipsim.tasks.metrics import build_metrics, update_metric

Loss = Callable[[Tensor, Tensor], Tensor]

CURVES = ("ROC", "PrecisionRecallCurve", "ConfusionMatrix")
OF_VECTORS = {"CosineSimilarity", "KLDivergence", "JensenShannonDivergence", "ContinuousRankedProbabilityScore"}


class Some:
    """A task with a loss, and targets of this kind."""

    def __init__(self, loss: Loss, outputs: int) -> None:
        self.loss_fn, self.num_classes = loss, outputs
        self.metrics: dict[str, Any] = {}


def cross_entropy(output: Tensor, target: Tensor) -> Tensor:
    """Of classes in the last dimension."""
    return functional.cross_entropy(output.flatten(0, -2), target.flatten())


def logistic(output: Tensor, target: Tensor) -> Tensor:
    """Of one logit per sample."""
    return functional.binary_cross_entropy_with_logits(output.view(target.shape), target.to(output.dtype))


def squares(output: Tensor, target: Tensor) -> Tensor:
    """Of one number per sample."""
    return functional.mse_loss(output.view(target.shape), target)


def value(metric: Any, task: Some, output: Tensor, target: Tensor) -> Any:
    """What a run records of a metric, or its class path, for a whole set."""
    task.metrics = {"m": metric}
    found = build_metrics(task, {})["m"]
    found.reset()
    update_metric(found, output, target)
    return found.compute()


def without_arguments(room: Any) -> list[str]:
    """The metrics of torchmetrics that need no argument but `num_classes`."""
    from torchmetrics import regression

    found = []
    for name in room.__all__:
        parameters = inspect.signature(getattr(room, name).__init__).parameters.values()
        needed = {p.name for p in parameters if p.default is p.empty and p.kind is p.POSITIONAL_OR_KEYWORD}
        if needed <= {"self", "num_classes"} and (room is regression or name.startswith(("Binary", "Multi"))):
            found.append(name)
    return found


def data(kind: str) -> tuple[Some, Tensor, Tensor]:
    """A task, outputs far beyond 0 to 1, and targets that they have something to do with."""
    stream = torch.Generator().manual_seed(0)
    if kind == "numbers":
        target = torch.rand(60, generator=stream) + 1
        return Some(squares, 1), target[:, None] + torch.rand(60, 1, generator=stream), target
    classes = 3 if kind in ("three", "sequence") else 2
    target = torch.randint(classes, (60, 5) if kind == "sequence" else (60,), generator=stream)
    if kind == "one output":
        return Some(logistic, 2), 2 * torch.randn(60, generator=stream) + target, target
    noise = 2 * torch.randn(*target.shape, classes, generator=stream)
    return Some(cross_entropy, classes), noise + 2 * functional.one_hot(target, classes), target


def by_hand(name: str, kind: str, output: Tensor, target: Tensor) -> Any:
    """The value that torchmetrics gives for the whole set, prepared as its manual says."""
    from torchmetrics import classification, regression

    if kind == "numbers":
        return getattr(regression, name)()(output[:, 0], target)
    second = output.sigmoid() if kind == "one output" else output.softmax(-1)[..., 1]
    if name.startswith("Binary"):
        return getattr(classification, name)()(second, target)
    by_class = torch.stack((1 - second, second), 1) if kind == "one output" else output.softmax(-1)
    by_class = by_class.transpose(1, 2) if kind == "sequence" else by_class
    return getattr(classification, name)(num_classes=by_class.shape[1])(by_class, target)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* will save all targets")  # torchmetrics, about the memory of large sets
@pytest.mark.parametrize("kind", ["one output", "two outputs", "three", "sequence", "numbers"])
def test_every_metric_equals_its_value_on_the_whole_set_or_is_refused(kind: str) -> None:
    from torchmetrics import classification, regression

    task, output, target = data(kind)
    refused: dict[str, str] = {}
    for room in (classification, regression):
        for name in without_arguments(room):
            try:
                found = value(f"{room.__name__}.{name}", task, output, target)
            except (ValueError, IndexError) as error:
                refused[name] = str(error)
                continue
            torch.testing.assert_close(found, by_hand(name, kind, output, target), check_dtype=False, msg=name)
    curves = {f"{targets}{name}" for targets in ("Binary", "Multiclass") for name in CURVES}
    of_classes, of_numbers = set(without_arguments(classification)), set(without_arguments(regression))
    if kind == "numbers":
        assert set(refused) == of_classes | OF_VECTORS
    elif kind in ("three", "sequence"):
        assert set(refused) == of_numbers | curves | {name for name in of_classes if name.startswith("Binary")}
    else:
        assert set(refused) == of_numbers | curves
    assert all("use torchmetrics." in reason for name, reason in refused.items() if name not in OF_VECTORS)


SECOND = torch.tensor([0.3, -4.0, 0.2, -0.1])  # logits of the second class
TARGET = torch.tensor([1, 0, 1, 1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "output", "target"),
    [
        (logistic, SECOND, TARGET),
        (logistic, SECOND[:, None], TARGET.float()),
        (functional.binary_cross_entropy, SECOND.sigmoid(), TARGET.float()),
        (lambda output, target: (1 - output * target).relu().mean(), SECOND, 2 * TARGET - 1),  # hinge loss of signs
        (cross_entropy, torch.stack((0 * SECOND, SECOND), 1), TARGET),
        (functional.cross_entropy, torch.stack((0 * SECOND, SECOND), 1), functional.one_hot(TARGET).float()),
        (functional.nll_loss, torch.stack((0 * SECOND, SECOND), 1).log_softmax(1), TARGET),
        (lambda output, target: -output[range(len(target)), target].log().mean(),
         torch.stack((0 * SECOND, SECOND), 1).softmax(1), TARGET),
        (cross_entropy, torch.stack((0 * SECOND, SECOND), 1).view(2, 2, 2), TARGET.view(2, 2)),
        (functional.cross_entropy, torch.stack((0 * SECOND, SECOND)).view(1, 2, 2, 2), TARGET.view(1, 2, 2)),
    ],
    ids=["logits", "column", "probabilities", "signs", "two", "one-hot", "logarithms", "softmax", "sequence", "mask"],
)  # fmt: skip
@pytest.mark.parametrize("name", ["BinaryAccuracy", "MulticlassAccuracy", "BinaryCalibrationError"])
def test_probabilities_are_those_of_the_loss(loss: Loss, output: Tensor, target: Tensor, name: str) -> None:
    """Three of the logits lie between 0 and 1 or just below, where torchmetrics alone would take them as they are."""
    from torchmetrics import classification

    expected = {
        "BinaryAccuracy": 3 / 4,
        "MulticlassAccuracy": (1 + 2 / 3) / 2,
        "BinaryCalibrationError": float(classification.BinaryCalibrationError()(SECOND.sigmoid(), TARGET)),
    }
    found = value(f"torchmetrics.classification.{name}", Some(loss, 2), output, target)
    assert float(found) == pytest.approx(expected[name], rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["AUROC", "F1Score", "Accuracy", "CalibrationError", "MatthewsCorrCoef"])
def test_labels_that_the_loss_ignores_do_not_count(name: str) -> None:
    from torchmetrics import classification

    task, output, target = data("sequence")
    ignored = torch.rand(target.shape, generator=torch.Generator().manual_seed(1)) < 0.4
    path = f"torchmetrics.classification.Multiclass{name}"
    found = value(path, task, output, target.masked_fill(ignored, -100))
    torch.testing.assert_close(found, value(path, task, output[~ignored], target[~ignored]))
    own = getattr(classification, f"Multiclass{name}")(num_classes=3, ignore_index=0)  # and class 0 as the user says
    expected = value(own, task, output[~ignored], target[~ignored])
    torch.testing.assert_close(value(own, task, output, target.masked_fill(ignored, -100)), expected)


def recall_of_present(scores: Tensor, target: Tensor) -> float:
    return float(sk.balanced_accuracy_score(target, scores.argmax(1)))


@pytest.mark.filterwarnings("ignore:y_pred contains classes")
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("AUROC", lambda p, t: sk.roc_auc_score(t == 1, p[:, 1]) / 2 + sk.roc_auc_score(t == 3, p[:, 3]) / 2),
        ("AveragePrecision", lambda p, t: sum(sk.average_precision_score(t == c, p[:, c]) for c in (1, 3)) / 2),
        ("Accuracy", recall_of_present),
        ("Recall", recall_of_present),
        ("F1Score", lambda p, t: sk.f1_score(t, p.argmax(1), average="macro")),
        ("Precision", lambda p, t: sk.precision_score(t, p.argmax(1), average="macro", zero_division=0)),
        ("JaccardIndex", lambda p, t: sk.jaccard_score(t, p.argmax(1), average="macro")),
        ("MatthewsCorrCoef", lambda p, t: sk.matthews_corrcoef(t, p.argmax(1))),
    ],
)
def test_absent_classes_are_left_out_of_means(name: str, expected: Callable[[Tensor, Tensor], float]) -> None:
    """Two of five classes are present, and others are predicted."""
    stream = torch.Generator().manual_seed(0)
    target = 1 + 2 * torch.randint(2, (50,), generator=stream)
    output = torch.randn(50, 5, generator=stream) + 2 * functional.one_hot(target, 5)
    assert len(output.argmax(1).unique()) > 2
    found = value(f"torchmetrics.classification.Multiclass{name}", Some(cross_entropy, 5), output, target)
    assert float(found) == pytest.approx(expected(output.softmax(1), target), rel=1e-5)


@pytest.mark.parametrize(
    ("name", "target", "defined"),
    [
        *((f"Binary{name}", 0, False) for name in ("AUROC", "Recall", "F1Score", "AveragePrecision", "CohenKappa")),
        *((f"Binary{name}", 1, False) for name in ("AUROC", "Specificity", "MatthewsCorrCoef", "EER")),
        *((f"Binary{name}", 1, True) for name in ("Accuracy", "Recall", "F1Score", "CalibrationError", "HingeLoss")),
        ("MulticlassAUROC", 1, False),
        ("MulticlassCohenKappa", 1, False),
        ("MulticlassAccuracy", 1, True),
        *((name, 2.0, False) for name in ("R2Score", "PearsonCorrCoef", "SpearmanCorrCoef", "KendallRankCorrCoef")),
        ("MeanAbsoluteError", 2.0, True),
    ],
)
@pytest.mark.parametrize("samples", [1, 9])
@pytest.mark.filterwarnings("error", "ignore:.* will save all targets")
def test_metric_is_nan_if_undefined_for_equal_targets(name: str, target: float, defined: bool, samples: int) -> None:
    task = Some(squares, 1) if isinstance(target, float) else Some(logistic, 2)
    room = "regression" if isinstance(target, float) else "classification"
    output = torch.linspace(-1, 2, samples)
    found = float(value(f"torchmetrics.{room}.{name}", task, output, torch.full((samples,), target)))
    assert math.isfinite(found) == defined
    assert math.isnan(found) != defined


@pytest.mark.slow
def test_metrics_inside_wrappers_and_collections_are_adapted() -> None:
    import torchmetrics
    from torchmetrics import classification, wrappers

    task, output, target = data("two outputs")
    second = output.softmax(1)[:, 1]
    f1, recall = (getattr(classification, f"Binary{name}")()(second, target) for name in ("F1Score", "Recall"))
    each = classification.MulticlassRecall(num_classes=2, average=None)(output, target)

    both = torchmetrics.MetricCollection(
        [classification.BinaryF1Score(), classification.BinaryRecall(), classification.MulticlassAccuracy(2)],
        prefix="a_",
    )
    expected = {"a_BinaryF1Score": f1, "a_BinaryRecall": recall, "a_MulticlassAccuracy": each.mean()}
    torch.testing.assert_close(value(both, task, output, target), expected)

    by_class = wrappers.ClasswiseWrapper(classification.MulticlassRecall(2, average=None), labels=["no", "yes"])
    found = value(by_class, task, output, target)
    torch.testing.assert_close(found, {"multiclassrecall_no": each[0], "multiclassrecall_yes": each[1]})
    assert list(map(math.isnan, value(by_class, task, output, 0 * target).values())) == [False, True]

    extremes = wrappers.MinMaxMetric(classification.BinaryRecall())
    assert set(value(extremes, task, -output, target).values()) != {recall}
    assert set(map(float, value(extremes, task, output, target).values())) == {float(recall)}  # of this set alone
    assert all(map(math.isnan, value(extremes, task, output, 0 * target).values()))

    torch.manual_seed(0)
    resampled = value(wrappers.BootStrapper(classification.BinaryF1Score(), 50), task, output, target)
    assert float(resampled["mean"]) == pytest.approx(float(f1), abs=0.04)


@pytest.mark.parametrize("name", ["F1Score", "AUROC", "AveragePrecision"])
def test_multilabel_metrics_match_scikit_learn(name: str) -> None:
    """One of them has no samples, which F1 counts as 0 and the others leave out, as in scikit-learn."""
    from torchmetrics import classification

    stream = torch.Generator().manual_seed(0)
    target = torch.randint(2, (50, 3), generator=stream) * torch.tensor([1, 0, 1])
    output = torch.randn(50, 3, generator=stream) + target
    metric = getattr(classification, f"Multilabel{name}")(num_labels=3)
    found = value(metric, Some(logistic, 3), output, target.float())
    known = {"F1Score": lambda t, p: sk.f1_score(t, p > 0), "AUROC": sk.roc_auc_score}.get(
        name, sk.average_precision_score
    )
    probabilities = Some(functional.binary_cross_entropy, 3)
    torch.testing.assert_close(value(metric, probabilities, output.sigmoid(), target.float()), found, check_dtype=False)
    each = [known(target[:, label], output[:, label]) for label in (0, 2)]
    assert float(found) == pytest.approx(sum(each) / (3 if name == "F1Score" else 2), rel=1e-5)


def test_custom_metric_receives_unconverted_outputs() -> None:
    class Own:
        def reset(self) -> None:
            self.seen: list[Tensor] = []

        def update(self, output: Tensor, target: Tensor) -> None:
            self.seen += [output, target]

        def compute(self) -> list[Tensor]:
            return self.seen

    for kind, shape in {"sequence": (60, 5, 3), "numbers": (60,)}.items():
        task, output, target = data(kind)
        seen, targets = value(Own(), task, output, target)
        assert seen.shape == shape
        assert torch.equal(seen.view(output.shape), output)
        assert targets is target
