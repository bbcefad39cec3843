"""Small color images that are read with torchvision: CIFAR-10, CIFAR-100 and SVHN.

Their files are pickles or MATLAB files. torchvision opens them only if their MD5 sums match those of the published
files.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray

from gossipsim.spec.built import notes_state
from gossipsim.spec.ranges import NonNegativeInt, PositiveInt
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.downloads import MissingDataError, ensure_dataset
from gossipsim.tasks.images import Arrays, ImageTask, ValidationSource
from gossipsim.utils.files.idx import get_data_root


@notes_state
@keeps_arguments
@checked
class CIFAR10SupervisedTask(ImageTask):
    """CIFAR-10: 32 x 32 color images in 10 classes; inputs (3, 32, 32).

    Args:
        root: Folder with ``cifar-10-batches-py``. Default: the environment variable GOSSIPSIM_DATA, or a
            cache folder. Missing files are downloaded.
        train_size: Number of training images, at most 50,000.
        val_size: Number of validation images. Default: none, or up to 10,000 if `test_size` is set.
        test_size: Number of test images. Default: the whole published test set.
        val_from: Whether validation images are taken from the published "test" or "train" images. Default: "train",
            or "test" if `test_size` is set.

    Raises:
        MissingDataError: The files are missing and cannot be downloaded, or damaged.
        ValueError: A size is out of range.
    """

    def __init__(
        self,
        root: str | None = None,
        train_size: PositiveInt = 50_000,
        val_size: NonNegativeInt | None = None,
        test_size: NonNegativeInt | None = None,
        val_from: ValidationSource | None = None,
    ) -> None:
        sizes = {"train_size": train_size, "val_size": val_size, "test_size": test_size}
        files = [*(f"data_batch_{k}" for k in range(1, 6)), "test_batch", "batches.meta"]
        training, held_out = _load_cifar("CIFAR10", "cifar-10-batches-py", files, get_data_root(root))
        mean, std = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)
        super().__init__("CIFAR10", training, held_out, sizes, mean, std, val_from=val_from)


@notes_state
@keeps_arguments
@checked
class CIFAR100SupervisedTask(ImageTask):
    """CIFAR-100: 32 x 32 color images in 100 classes with 500 training images each; inputs (3, 32, 32).

    Args:
        root: Folder with ``cifar-100-python``. Default: the environment variable GOSSIPSIM_DATA, or a
            cache folder. Missing files are downloaded.
        train_size: Number of training images, at most 50,000.
        val_size: Number of validation images. Default: none, or up to 10,000 if `test_size` is set.
        test_size: Number of test images. Default: the whole published test set.
        val_from: Whether validation images are taken from the published "test" or "train" images. Default: "train",
            or "test" if `test_size` is set.

    Raises:
        MissingDataError: The files are missing and cannot be downloaded, or damaged.
        ValueError: A size is out of range.
    """

    def __init__(
        self,
        root: str | None = None,
        train_size: PositiveInt = 50_000,
        val_size: NonNegativeInt | None = None,
        test_size: NonNegativeInt | None = None,
        val_from: ValidationSource | None = None,
    ) -> None:
        sizes = {"train_size": train_size, "val_size": val_size, "test_size": test_size}
        training, held_out = _load_cifar("CIFAR100", "cifar-100-python", ["train", "test", "meta"], get_data_root(root))
        super().__init__("CIFAR100", training, held_out, sizes, val_from=val_from)


@notes_state
@keeps_arguments
@checked
class SVHNSupervisedTask(ImageTask):
    """Street View House Numbers: 32 x 32 color images of digits in 10 classes; inputs (3, 32, 32).

    Args:
        root: Folder with ``train_32x32.mat`` and ``test_32x32.mat``, or with a folder ``SVHN`` that contains them.
            Default: the environment variable GOSSIPSIM_DATA, or a cache folder. Missing files are downloaded.
        train_size: Number of training images, at most 73,257.
        val_size: Number of validation images. Default: none, or up to 10,000 if `test_size` is set.
        test_size: Number of test images. Default: the whole published test set.
        val_from: Whether validation images are taken from the published "test" or "train" images. Default: "train",
            or "test" if `test_size` is set.

    Raises:
        MissingDataError: The files are missing and cannot be downloaded, or damaged.
        ValueError: A size is out of range.
    """

    def __init__(
        self,
        root: str | None = None,
        train_size: PositiveInt = 73_257,
        val_size: NonNegativeInt | None = None,
        test_size: NonNegativeInt | None = None,
        val_from: ValidationSource | None = None,
    ) -> None:
        sizes = {"train_size": train_size, "val_size": val_size, "test_size": test_size}
        super().__init__("SVHN", *_load_svhn(get_data_root(root)), sizes, val_from=val_from)


def _load_cifar(name: str, folder: str, files: list[str], root: Path) -> tuple[Arrays, Arrays]:
    def is_present(base: Path) -> bool:
        return all((base / folder / file).is_file() for file in files)

    def fetch(base: Path) -> None:
        _import_dataset_class(name)(base, download=True)

    ensure_dataset(name, root, is_present, fetch, "https://www.cs.toronto.edu/")
    with _explain_wrong_sums(name, root / folder):
        splits = [_import_dataset_class(name)(root, train=train) for train in (True, False)]
    training, held_out = (_images_to_tensors(split.data.transpose(0, 3, 1, 2), split.targets) for split in splits)
    return training, held_out


def _load_svhn(root: Path) -> tuple[Arrays, Arrays]:
    def find_folder(base: Path) -> Path | None:
        files = ("train_32x32.mat", "test_32x32.mat")
        folders = (base / "SVHN", base)
        return next((folder for folder in folders if all((folder / file).is_file() for file in files)), None)

    def fetch(base: Path) -> None:
        for split in ("train", "test"):
            _import_dataset_class("SVHN")(base / "SVHN", split=split, download=True)

    ensure_dataset(
        "SVHN", root, lambda base: find_folder(base) is not None, fetch, "http://ufldl.stanford.edu/housenumbers/"
    )
    folder = find_folder(root)
    assert folder is not None
    svhn = _import_dataset_class("SVHN")
    with _explain_wrong_sums("SVHN", folder):
        training, held_out = (svhn(folder, split=split) for split in ("train", "test"))
    return _images_to_tensors(training.data, training.labels), _images_to_tensors(held_out.data, held_out.labels)


def _import_dataset_class(name: str) -> Any:
    from torchvision import datasets  # type: ignore[import-untyped]

    return getattr(datasets, name)


@contextmanager
def _explain_wrong_sums(name: str, folder: Path) -> Iterator[None]:
    try:
        yield
    except RuntimeError:
        raise MissingDataError(
            f"root: files in {folder} do not match the MD5 sums of {name}, so they are not opened; "
            f"choose another `root`, to which {name} will be downloaded"
        ) from None


def _images_to_tensors(images: NDArray[np.uint8], labels: ArrayLike) -> Arrays:
    """Tensors from images (count, channels, height, width)."""
    return torch.from_numpy(images).contiguous(), torch.as_tensor(np.asarray(labels), dtype=torch.int64)
