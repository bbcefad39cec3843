"""Writes small data sets in the IDX format."""

import gzip
from pathlib import Path

import numpy as np

from gossipsim.utils.files.idx import IDX_PARTS

SIZES = {"train_size": 30, "val_size": 10, "test_size": 10}

NAMES = {
    "torchvision": "{part}-idx{dimensions}-ubyte",
    "Kaggle": "{part}.idx{dimensions}-ubyte",
    "Kaggle's folders": "{part}-idx{dimensions}-ubyte/{part}-idx{dimensions}-ubyte",
    "EMNIST": "emnist-digits-{part}-idx{dimensions}-ubyte",
    "short": "{part}",
    "downloaded twice": "{part}-idx{dimensions}-ubyte (1)",
}

PACKED = {"no": ("", bytes), "yes": (".gz", gzip.compress), "named otherwise": ("", gzip.compress)}

TYPES = {"u1": 8, ">i2": 11, ">i4": 12, ">f4": 13, ">f8": 14}


def arrays(classes=10):
    rng = np.random.default_rng(0)
    for part in IDX_PARTS:
        count = 30 if part.startswith("train") else 20
        labels = np.arange(count) % classes
        yield part, rng.integers(0, 256, (count, 28, 28)) if part.endswith("images") else labels


def idx(array, kind="u1"):
    header = bytes([0, 0, TYPES[kind], array.ndim]) + np.array(array.shape, dtype=">u4").tobytes()
    return header + array.astype(kind).tobytes()


def save(root, folder="MNIST/raw", name="torchvision", packed="no", kind="u1", change=lambda part, array: array):
    end, pack = PACKED[packed]
    for part, array in arrays():
        written = change(part, array)
        path = Path(root, folder, NAMES[name].format(part=part, dimensions=array.ndim) + end)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(pack(idx(written, kind)))
    return str(root)


def write_idx(path, array, compress=False):
    header = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, dtype=">u4").tobytes()
    content = header + array.tobytes()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_name(path.name + (".gz" if compress else "")).write_bytes(gzip.compress(content) if compress else content)


def fake_mnist(root, name="MNIST", train=60, held_out=40, compress=False):
    rng = np.random.default_rng(0)
    for prefix, count in (("train", train), ("t10k", held_out)):
        folder = root / name / "raw"
        images = rng.integers(0, 256, (count, 28, 28), dtype=np.uint8)
        write_idx(folder / f"{prefix}-images-idx3-ubyte", images, compress)
        write_idx(folder / f"{prefix}-labels-idx1-ubyte", rng.integers(0, 10, count, dtype=np.uint8), compress)
