"""Image tasks: splits, loaders, normalisation, and what happens without files."""

import os
import pickle
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch

from gossipsim.tasks import (
    CIFAR10SupervisedTask,
    DigitsSupervisedTask,
    FashionMNISTSupervisedTask,
    MissingDataError,
    MNISTSupervisedTask,
    downloads,
)
from tests import warm
from tests.utils.files.idx_files import fake_mnist


def test_digits_task_has_the_default_split_and_shape():
    task = DigitsSupervisedTask()
    assert task.split == {"train": 1297, "val": 200, "test": 300}
    assert task.input_shape == (1, 8, 8)
    inputs, targets = task.train.tensors
    assert inputs.dtype == torch.float32
    assert targets.dtype == torch.int64
    assert (float(inputs.min()), float(inputs.max())) == (0.0, 1.0)
    smaller = DigitsSupervisedTask(train_size=100, val_size=0)
    assert smaller.val is None
    assert smaller.test.tensors[0].equal(task.test.tensors[0])
    with pytest.raises(ValueError, match=r"1400 .* exceeds the 1797 available digits"):
        DigitsSupervisedTask(train_size=1400)
    with pytest.raises(ValueError, match="train_size: expected an integer >= 1"):
        DigitsSupervisedTask(train_size=0)


def test_held_out_images_are_spread_evenly_and_disjoint(tmp_path):
    fake_mnist(tmp_path, train=1, held_out=40)
    everything = MNISTSupervisedTask(str(tmp_path), train_size=1, val_size=40, test_size=10)
    pieces = [everything.test.tensors[0], everything.val.tensors[0]]
    assert [len(piece) for piece in pieces] == [10, 30]
    assert len(torch.cat(pieces).flatten(1).unique(dim=0)) == 40


def test_validation_images_can_come_from_the_training_file(tmp_path):
    fake_mnist(tmp_path, train=60, held_out=40)
    whole = MNISTSupervisedTask(str(tmp_path), train_size=60, val_size=0, test_size=40)
    task = MNISTSupervisedTask(str(tmp_path), train_size=60, val_size=20, test_size=40, val_from="train")

    def list_samples(*sets):
        return sorted((image.flatten().tolist(), int(label)) for part in sets for image, label in part)

    assert task.split == {"train": 40, "val": 20, "test": 40}
    assert list_samples(task.train, task.val) == list_samples(whole.train)
    assert list_samples(task.test) == list_samples(whole.test)
    fewer = MNISTSupervisedTask(str(tmp_path), train_size=5, val_size=20, test_size=1, val_from="train")
    assert list_samples(fewer.val) == list_samples(task.val)
    assert fewer.train.tensors[0].equal(task.train.tensors[0][:5])
    with pytest.raises(ValueError, match="val_size is 60 but MNIST has only 59"):
        MNISTSupervisedTask(str(tmp_path), train_size=60, val_size=60, test_size=1, val_from="train")


def test_whole_test_set_is_the_default_and_validation_takes_training_images(tmp_path):
    fake_mnist(tmp_path, train=60, held_out=40)
    root = str(tmp_path)
    assert MNISTSupervisedTask(root, train_size=60).split == {"train": 60, "val": 0, "test": 40}
    task = MNISTSupervisedTask(root, train_size=60, val_size=20)
    written = MNISTSupervisedTask(root, train_size=60, val_size=20, test_size=40, val_from="train")
    for role in ("train", "val", "test"):
        assert getattr(task, role).tensors[0].equal(getattr(written, role).tensors[0])
    with pytest.raises(ValueError, match="set test_size, or remove val_from"):
        MNISTSupervisedTask(root, train_size=60, val_size=20, val_from="test")


def test_splits_are_disjoint():
    task = DigitsSupervisedTask()
    images = torch.cat([part.tensors[0] for part in (task.train, task.val, task.test)])
    assert len(images.flatten(1).unique(dim=0)) == len(images)


def test_classification_loss_metrics_and_loaders():
    task = DigitsSupervisedTask()
    output = torch.eye(10)[torch.tensor([1, 2, 3, 4])]
    assert task.metrics_fn(output, torch.tensor([1, 2, 3, 9])) == {"accuracy": 0.75}
    assert float(task.loss_fn(torch.zeros(4, 10), torch.arange(4))) == pytest.approx(np.log(10))
    sizes = [len(targets) for _, targets in task.train_loader(500)]
    assert sizes == [500, 500, 297]
    first, again = (next(iter(task.train_loader(8, torch.Generator().manual_seed(3)))) for _ in range(2))
    assert first[0].equal(again[0])
    assert torch.cat([targets for _, targets in task.test_loader(64)]).equal(task.test.tensors[1])


@pytest.mark.slow
@pytest.mark.skipif(
    not os.path.isdir(os.path.join(os.environ.get("GOSSIPSIM_DATA", ""), "MNIST")),
    reason="GOSSIPSIM_DATA names no folder with MNIST",
)
def test_mnist_split_rule_on_the_real_files():
    task = MNISTSupervisedTask(test_size=1000)
    assert task.split == {"train": 60_000, "val": 9_000, "test": 1_000}
    assert task.requested_split == {"train": 60_000, "val": 10_000, "test": 1_000}
    inputs, targets = task.train.tensors
    assert inputs.shape == (60_000, 1, 28, 28)
    assert abs(float(inputs.mean())) < 1e-3
    assert float(inputs.std()) == pytest.approx(1, abs=1e-3)
    assert targets[:5].tolist() == [5, 0, 4, 1, 9]
    held_out = torch.cat([task.val.tensors[1], task.test.tensors[1]])
    assert torch.bincount(held_out).tolist() == [980, 1135, 1032, 1010, 982, 892, 958, 1028, 974, 1009]
    smaller = MNISTSupervisedTask(train_size=1000, val_size=500, test_size=1000)
    assert smaller.split == {"train": 1000, "val": 500, "test": 1000}
    assert smaller.test.tensors[0].equal(task.test.tensors[0])


@pytest.mark.parametrize("compress", [False, True])
def test_files_are_read_in_torchvision_layout(tmp_path, compress):
    fake_mnist(tmp_path, "FashionMNIST", compress=compress)
    tmp_path.chmod(0o555)
    before = sorted(path.name for path in tmp_path.iterdir())
    task = FashionMNISTSupervisedTask(str(tmp_path), train_size=50, val_size=40, test_size=15)
    assert task.split == {"train": 50, "val": 25, "test": 15}
    assert sorted(path.name for path in tmp_path.iterdir()) == before
    tmp_path.chmod(0o755)
    with pytest.raises(ValueError, match="train_size is 60000 but FashionMNIST has only 60"):
        FashionMNISTSupervisedTask(str(tmp_path))


def test_the_environment_names_the_root(tmp_path, monkeypatch):
    fake_mnist(tmp_path)
    monkeypatch.setenv("GOSSIPSIM_DATA", str(tmp_path))
    assert MNISTSupervisedTask(train_size=60, val_size=30, test_size=10).split["val"] == 30


def test_damaged_files_are_rejected(tmp_path):
    fake_mnist(tmp_path)
    file = tmp_path / "MNIST" / "raw" / "train-images-idx3-ubyte"
    file.write_bytes(file.read_bytes()[:1000])
    with pytest.raises(MissingDataError, match="train-images-idx3-ubyte is damaged"):
        MNISTSupervisedTask(str(tmp_path), train_size=60, val_size=30, test_size=10)


def test_missing_data_is_one_line_that_names_the_folder_and_the_alternative(tmp_path, monkeypatch):
    monkeypatch.setattr(
        downloads, "_check_server", lambda server: (_ for _ in ()).throw(ConnectionError("no\nnetwork"))
    )
    with pytest.raises(MissingDataError) as caught:
        MNISTSupervisedTask(str(tmp_path / "nowhere"))
    message = str(caught.value)
    assert "\n" not in message
    assert str(tmp_path / "nowhere") in message
    assert "DigitsSupervisedTask" in message


def test_unresponsive_server_times_out_within_seconds(tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "_SERVER_TIMEOUT", 0.2)
    monkeypatch.setattr(downloads.urllib.request, "urlopen", lambda *args, **kwargs: time.sleep(30))
    start = time.monotonic()
    with pytest.raises(MissingDataError, match="does not respond"):
        MNISTSupervisedTask(str(tmp_path))
    assert time.monotonic() - start < 5


def test_interrupted_download_starts_clean(tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "_check_server", lambda server: None)

    def interrupt(folder):
        (folder / "data").write_text("wh")
        raise KeyboardInterrupt

    def fetch(folder):
        if not (folder / "data").exists():  # the only check of torchvision's EMNIST
            (folder / "data").write_text("whole")

    with pytest.raises(KeyboardInterrupt):
        downloads.ensure_dataset("Set", tmp_path, lambda folder: False, interrupt, "")
    downloads.ensure_dataset("Set", tmp_path, lambda folder: False, fetch, "")
    assert (tmp_path / "data").read_text() == "whole"


def test_download_is_atomic_and_runs_once(tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "_check_server", lambda server: None)
    calls = []

    def fetch(folder):
        calls.append(folder)
        (folder / "set").mkdir()
        (folder / "set" / "data").write_text("x")

    for _ in range(2):
        downloads.ensure_dataset("Set", tmp_path, lambda f: (f / "set" / "data").is_file(), fetch, "https://localhost")
    assert len(calls) == 1
    assert not calls[0].exists()


@pytest.mark.slow
def test_waiting_processes_do_not_retry_a_failed_download(tmp_path):
    script = (
        "import sys, time\n"
        "from pathlib import Path\n"
        "from gossipsim.tasks import downloads\n"
        "def fetch(folder):\n"
        "    print('tried'); time.sleep(3); raise OSError('broken')\n"
        "downloads._check_server = lambda server: None\n"
        "print('ready', flush=True); sys.stdin.readline()\n"
        "try:\n"
        "    downloads.ensure_dataset('Set', Path(sys.argv[1]), lambda f: False, lambda f: fetch(f), '')\n"
        "except downloads.MissingDataError as error:\n"
        "    print(error)\n"
    ).replace("print('tried')", "(Path(sys.argv[1]) / 'tries').open('a').write('x')")
    jobs = [
        warm.Popen(
            [sys.executable, "-c", script, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for _ in range(3)
    ]
    for job in jobs:
        assert job.stdout.readline() == "ready\n"
    outputs = []
    for job in jobs:
        job.stdin.write("go\n")
        job.stdin.flush()
    for job in jobs:
        outputs.append(job.communicate(timeout=60)[0])
    assert all("broken" in output for output in outputs)
    assert (tmp_path / "tries").read_text() == "x"


@pytest.mark.slow
def test_flipped_bit_in_published_files_is_detected(tmp_path, data_root):
    folder = tmp_path / "MNIST" / "raw"
    folder.mkdir(parents=True)
    for file in (data_root / "MNIST" / "raw").glob("*ubyte"):
        shutil.copyfile(file, folder / file.name)
    assert len(MNISTSupervisedTask(str(tmp_path), train_size=10, val_size=10, test_size=10).train) == 10
    damaged = folder / "t10k-images-idx3-ubyte"
    content = bytearray(damaged.read_bytes())
    content[5000] ^= 1
    damaged.write_bytes(content)
    with pytest.raises(MissingDataError, match=f"{re.escape(str(damaged))} is damaged: its MD5 sum does not"):
        MNISTSupervisedTask(str(tmp_path))


class _Payload:
    def __reduce__(self):
        return (Path.touch, (Path("ran"),))


def test_pickles_with_wrong_checksums_are_not_opened(tmp_path, monkeypatch):
    """CIFAR-10 is published as pickles."""
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "cifar-10-batches-py"
    folder.mkdir()
    for name in (*(f"data_batch_{k}" for k in range(1, 6)), "test_batch", "batches.meta"):
        (folder / name).write_bytes(pickle.dumps(_Payload()))
    with pytest.raises(MissingDataError, match=rf"files in {re.escape(str(folder))} do not match the MD5 sums"):
        CIFAR10SupervisedTask(str(tmp_path))
    assert not (tmp_path / "ran").exists()
