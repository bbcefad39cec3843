"""The sets of the built-in image tasks, in sentences for a paper. Published accuracies depend on them."""

import re
from collections.abc import Iterable

from gossipsim.results.cells import Run
from gossipsim.spec.build import is_spec
from gossipsim.spec.config.runs import WHOLE_TEST_SET

_IMAGE_TASK = re.compile(r"\.(\w*MNIST|CIFAR\d+|SVHN)SupervisedTask$")


def describe_image_splits(runs: Iterable[Run]) -> str:
    """The sizes of each image task's sets, and the source of its validation images; "" without such a task."""
    sentences = [_describe_split(run) for run in runs if run.spec and "split" in run.summary]
    return " ".join(dict.fromkeys(filter(None, sentences)))


def _describe_split(run: Run) -> str:
    task = run.spec["task"]
    is_whole = WHOLE_TEST_SET in task
    if is_spec(task["params"].get("train")):  # with the user's loss, the task provides only the samples
        if task["params"].get("val") is not None or task["params"].get("test") is not None:
            return ""
        task = task["params"]["train"]
    match = _IMAGE_TASK.search(task["class"])
    if match is None and not is_whole:
        return ""
    name = run.labels["task"] if match is None else match[1]
    sizes = run.summary["split"]

    tested = f"all {sizes['test']:,} images" if is_whole else f"{sizes['test']:,} images"
    text = f"For {name}, we trained on {sizes['train']:,} images, and tested on {tested} of the official test set."
    if not sizes["val"]:
        return f"{text} There was no validation set."
    val_from = task["params"].get("val_from")
    if is_whole or val_from == "train":
        return f"{text} We held out {sizes['val']:,} training images for validation."
    return f"{text} We validated on {sizes['val']:,} other images of the official test set."
