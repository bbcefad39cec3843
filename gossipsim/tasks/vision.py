"""Image data sets in MNIST's file format: MNIST, FashionMNIST and EMNIST."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossipsim.spec.built import notes_state
from gossipsim.spec.ranges import NonNegativeInt, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.downloads import MissingDataError, ensure_dataset
from gossipsim.tasks.images import MIN_CLASSES, Arrays, ImageTask, ValidationSource
from gossipsim.utils.files.idx import find_idx_files, get_data_root, hash_dataset, is_published, read_idx
from gossipsim.utils.files.paths import FileError, read_decompressed
from gossipsim.utils.spelling import spell_value


@notes_state
@keeps_arguments
@checked
class MNISTSupervisedTask(ImageTask):
    """MNIST: 28 x 28 grayscale images of handwritten digits in 10 classes; inputs (1, 28, 28).

    Args:
        root: Folder with ``MNIST/raw`` in torchvision's layout, or with the four files in another common layout; see
            :mod:`gossipsim.utils.files.idx`. Default: the environment variable GOSSIPSIM_DATA, or a cache folder.
            Missing files are downloaded.
        train_size: Number of training images, at most 60,000.
        val_size: Number of validation images. Default: none, or up to 10,000 if `test_size` is set.
        test_size: Number of test images. Default: the whole published test set.
        verify: Treat a file as damaged if it differs from the published one while other files match.
        val_from: Whether validation images are taken from the published "test" or "train" images. Default: "train",
            or "test" if `test_size` is set.

    Raises:
        MissingDataError: The files are missing and cannot be downloaded, or damaged.
        ValueError: A size is out of range.
    """

    def __init__(
        self,
        root: str | None = None,
        train_size: PositiveInt = 60_000,
        val_size: NonNegativeInt | None = None,
        test_size: NonNegativeInt | None = None,
        verify: bool = True,
        val_from: ValidationSource | None = None,
    ) -> None:
        sizes = {"train_size": train_size, "val_size": val_size, "test_size": test_size}
        training, held_out = _load_idx_arrays("MNIST", get_data_root(root), verify=verify)
        super().__init__("MNIST", training, held_out, sizes, (0.1307,), (0.3081,), val_from=val_from)

    @staticmethod
    def inputs(root: str | None = None, **_: object) -> dict[str, str]:
        """The SHA-256 of the images, if they differ from the published ones."""
        return {"MNIST": hash_dataset("MNIST", root)}


@notes_state
@keeps_arguments
@checked
class FashionMNISTSupervisedTask(ImageTask):
    """FashionMNIST: 28 x 28 grayscale images of clothes in 10 classes; inputs (1, 28, 28).

    Args:
        root: Folder with ``FashionMNIST/raw`` in torchvision's layout, or with the four files in another common layout;
            see :mod:`gossipsim.utils.files.idx`. Default: the environment variable GOSSIPSIM_DATA, or a cache folder.
            Missing files are downloaded.
        train_size: Number of training images, at most 60,000.
        val_size: Number of validation images. Default: none, or up to 10,000 if `test_size` is set.
        test_size: Number of test images. Default: the whole published test set.
        verify: Treat a file as damaged if it differs from the published one while other files match.
        val_from: Whether validation images are taken from the published "test" or "train" images. Default: "train",
            or "test" if `test_size` is set.

    Raises:
        MissingDataError: The files are missing and cannot be downloaded, or damaged.
        ValueError: A size is out of range.
    """

    def __init__(
        self,
        root: str | None = None,
        train_size: PositiveInt = 60_000,
        val_size: NonNegativeInt | None = None,
        test_size: NonNegativeInt | None = None,
        verify: bool = True,
        val_from: ValidationSource | None = None,
    ) -> None:
        sizes = {"train_size": train_size, "val_size": val_size, "test_size": test_size}
        training, held_out = _load_idx_arrays("FashionMNIST", get_data_root(root), verify=verify)
        super().__init__("FashionMNIST", training, held_out, sizes, (0.2860,), (0.3530,), val_from=val_from)

    @staticmethod
    def inputs(root: str | None = None, **_: object) -> dict[str, str]:
        """The SHA-256 of the images, if they differ from the published ones."""
        return {"FashionMNIST": hash_dataset("FashionMNIST", root)}


@notes_state
@keeps_arguments
@checked
class EMNISTSupervisedTask(ImageTask):
    """EMNIST: 28 x 28 grayscale images of handwritten digits and letters; inputs (1, 28, 28).

    Args:
        root: Folder with ``EMNIST/raw`` in torchvision's layout, or with the four files in another common layout; see
            :mod:`gossipsim.utils.files.idx`. Default: the environment variable GOSSIPSIM_DATA, or a cache folder.
            Missing files are downloaded.
        split: One of the published splits: "balanced" (47 classes, 112,800 training images), "byclass" (62), "bymerge"
            (47), "letters" (26), "digits" or "mnist" (10).
        train_size: Number of training images. Default: all.
        val_size: Number of validation images. Default: none, or up to 10,000 if `test_size` is set.
        test_size: Number of test images. Default: the whole published test set.
        val_from: Whether validation images are taken from the published "test" or "train" images. Default: "train",
            or "test" if `test_size` is set.

    Raises:
        MissingDataError: The files are missing and cannot be downloaded, or damaged.
        ValueError: A size is out of range, or the split does not exist.
    """

    def __init__(
        self,
        root: str | None = None,
        split: Literal["balanced", "byclass", "bymerge", "letters", "digits", "mnist"] = "balanced",
        train_size: PositiveInt | None = None,
        val_size: NonNegativeInt | None = None,
        test_size: NonNegativeInt | None = None,
        val_from: ValidationSource | None = None,
    ) -> None:
        arrays = _load_idx_arrays("EMNIST", get_data_root(root), verify=False, split=split)
        training, held_out = (
            (images.transpose(2, 3), labels) for images, labels in arrays
        )  # they are stored transposed
        sizes = {"val_size": val_size, "test_size": test_size}
        sizes["train_size"] = len(training[1]) if train_size is None else train_size
        super().__init__("EMNIST", training, held_out, sizes, val_from=val_from)


def _load_idx_arrays(name: str, root: Path, *, verify: bool, split: str | None = None) -> tuple[Arrays, Arrays]:
    """The (images, labels) of the training and the held-out file.

    torchvision, whose import takes several seconds, is used only for downloads.

    Args:
        split: Split of EMNIST.
    """
    prefix = None if split is None else f"emnist-{split}"

    def fetch(folder: Path) -> None:
        from torchvision import datasets  # type: ignore[import-untyped]

        getattr(datasets, name)(folder, download=True, **({} if split is None else {"split": split}))

    servers = {
        "MNIST": "https://ossci-datasets.s3.amazonaws.com/mnist/",
        "EMNIST": "https://biometrics.nist.gov/",
        "FashionMNIST": "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
    }
    try:
        ensure_dataset(
            name, root, lambda folder: find_idx_files(name, folder, prefix) is not None, fetch, servers[name]
        )
        files = find_idx_files(name, root, prefix)
        assert files is not None
        contents = {part: read_decompressed(path) for part, path in files.items()}
        if verify:
            _check_integrity(name, files, contents)
        arrays = {part: read_idx(path, contents[part]) for part, path in files.items()}
        images = [_convert_images(files[part], arrays[part]) for part in ("train-images", "t10k-images")]
        labels = _convert_labels([files[part] for part in ("train-labels", "t10k-labels")], arrays)
    except FileError as error:
        raise MissingDataError(f"root: {error}") from None
    training, held_out = zip(images, labels, strict=True)
    if any(len(pixels) != len(classes) for pixels, classes in (training, held_out)):
        raise MissingDataError(f"root: the images and labels in {files['train-images'].parent} have different lengths")
    return training, held_out


def _check_integrity(name: str, files: dict[str, Path], contents: dict[str, bytes]) -> None:
    """Raises FileError for a file that differs from the published one while other files match."""
    published = {part: is_published(name, part, content) for part, content in contents.items()}
    if any(published.values()) and (
        damaged := [files[part] for part, matches in published.items() if matches is False]
    ):
        raise FileError(
            f"{damaged[0]} is damaged: its MD5 sum does not match {name}; restore it, "
            f"or set verify to {spell_value(False)} for custom data"
        )


def _convert_images(path: Path, array: NDArray[np.generic]) -> Tensor:
    """Images (count, 1, height, width) from integers of any type between 0 and 255."""
    if array.ndim != 3:
        raise FileError(f"{path}: images must have 3 dimensions (count, height, width), these have {array.ndim}")
    pixels = array.astype(np.uint8)
    if array.dtype != np.uint8 and not np.array_equal(pixels, array):
        low, high = array.min(), array.max()
        raise FileError(
            f"{path}: pixels must be integers from 0 to 255, these are {array.dtype.name} from {low} to {high}"
        )
    return torch.from_numpy(pixels).unsqueeze(1)


def _convert_labels(paths: list[Path], arrays: dict[str, NDArray[np.generic]]) -> list[Tensor]:
    """Labels of both sets, numbered from 0. Files with ten or more classes but no 0 are numbered from 1."""
    label_arrays = [arrays["train-labels"].reshape(-1), arrays["t10k-labels"].reshape(-1)]
    for path, labels in zip(paths, label_arrays, strict=True):
        if not np.array_equal(labels, labels.astype(np.uint16)):
            raise FileError(f"{path}: labels must be integers from 0, these are from {labels.min()} to {labels.max()}")
    tensors = [torch.from_numpy(labels.astype(np.int64)) for labels in label_arrays]
    all_labels = torch.cat(tensors)
    from_one = len(all_labels) > 0 and int(all_labels.min()) == 1 and int(all_labels.max()) >= MIN_CLASSES
    return [labels - 1 for labels in tensors] if from_one else tensors
