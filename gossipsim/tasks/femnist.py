"""FEMNIST, handwritten characters with their writers, from the JSON files created by LEAF.

Source: Caldas et al., LEAF: A Benchmark for Federated Settings, arXiv 1812.01097. Its ``data/femnist/preprocess.sh -s
niid -t sample`` creates folders ``train`` and ``test`` with
{"users": [...], "num_samples": [...], "user_data": {user: {"x": [784 numbers from 0 to 1, ...], "y": [class, ...]}}}.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import torch

from gossipsim.spec.built import notes_state
from gossipsim.spec.ranges import NonNegativeInt, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.downloads import MissingDataError
from gossipsim.tasks.images import Arrays, ImageTask
from gossipsim.utils.files.idx import get_data_root

IMAGE_SIDE = 28


@notes_state
@keeps_arguments
@checked
class FEMNISTSupervisedTask(ImageTask):
    """FEMNIST: 28 x 28 grayscale images of digits and letters in 62 classes, with their writers; inputs (1, 28, 28).

    :class:`gossipsim.data.ByGroup` assigns writers to nodes.

    Args:
        root: Folder with LEAF's ``train`` and ``test``, or with a folder ``FEMNIST`` that contains them. Default: the
            environment variable GOSSIPSIM_DATA, or a cache folder.
        train_size: Number of training images. Default: all.
        val_size: Number of validation images, taken from LEAF's test images.
        test_size: Number of test images. Default: all except the validation images.

    Raises:
        MissingDataError: The files are missing or have another format.
    """

    def __init__(
        self,
        root: str | None = None,
        train_size: PositiveInt | None = None,
        val_size: NonNegativeInt = 0,
        test_size: NonNegativeInt | None = None,
    ) -> None:
        folder = _find_folder(get_data_root(root))
        (training, writers), (held_out, test_writers) = (_read_leaf_files(folder / name) for name in ("train", "test"))
        sizes = {
            "train_size": len(writers) if train_size is None else train_size,
            "val_size": val_size,
            "test_size": len(test_writers) - val_size if test_size is None else test_size,
        }
        super().__init__("FEMNIST", training, held_out, sizes, groups=(writers, test_writers))


def _find_folder(root: Path) -> Path:
    for folder in (root / "FEMNIST", root / "femnist" / "data", root):
        if all(any((folder / name).glob("*.json")) for name in ("train", "test")):
            return folder
    raise MissingDataError(
        f"root: no FEMNIST in {root.absolute()}; create it with LEAF's data/femnist/preprocess.sh -s niid -t sample "
        "(github.com/TalwalkarLab/leaf), and copy the folders train and test to a folder FEMNIST there"
    )


def _read_leaf_files(folder: Path) -> tuple[Arrays, list[str]]:
    """Images and classes, and the writer of each image."""
    images, labels, writers = [], [], list[str]()
    for path in sorted(folder.glob("*.json")):
        try:
            for user, data in json.loads(path.read_bytes())["user_data"].items():
                pixels = np.asarray(data["x"], dtype=np.float32).reshape(len(data["y"]), 1, IMAGE_SIDE, IMAGE_SIDE)
                images.append(np.rint(pixels * 255).astype(np.uint8))
                labels.append(np.asarray(data["y"], dtype=np.int64))
                writers += [user] * len(data["y"])
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise MissingDataError(f"root: {path} is not in LEAF's format ({type(error).__name__}: {error})") from None
    return (torch.from_numpy(np.concatenate(images)), torch.from_numpy(np.concatenate(labels))), writers
