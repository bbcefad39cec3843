"""Folders with other numbers for their classes, and augmented held-out shares."""

from pathlib import Path

import pytest
import torch
from PIL import Image
from torch.utils.data import ConcatDataset, Dataset, Subset, random_split

import gossipsim as gs
from gossipsim.data.sources import Source
from gossipsim.tasks.set_checks import check_augmented_sets, check_class_numbers
from gossipsim.world.hosting import Hosting

KINDS = ["ash", "birch", "cedar"]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Trees(Dataset):
    def __init__(self, kinds, target_transform=None):
        self.class_to_idx = {kind: number for number, kind in enumerate(kinds)}
        self.targets = list(range(len(kinds))) * 2
        self.target_transform = target_transform

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return torch.ones(2), (self.target_transform or int)(self.targets[index])


def compare_with_all_kinds(train):
    return check_class_numbers({"train": [Source(train)], "test": [Source(Trees(KINDS))]}, {}, Hosting(1))


@pytest.mark.parametrize("train", [Trees(KINDS), Trees(KINDS[:2]), Trees(KINDS[1:], lambda label: label + 1)])
def test_equal_labels_are_accepted(train):
    assert compare_with_all_kinds(train) == []


@pytest.mark.parametrize(
    ("train", "conflict"),
    [
        (Trees(KINDS[::2]), "cedar is 2 in test and 1 in train"),
        (Trees(KINDS[::2], int), "cedar is 2 in test and 1 in train"),
        (Subset(ConcatDataset([Trees(KINDS), Trees(KINDS[::2])]), range(9)), "1 in part 2 of train"),
    ],
)
def test_other_numbers_are_refused(train, conflict):
    with pytest.raises(ValueError, match=f"{conflict}.*allow_empty=True"):
        compare_with_all_kinds(train)


def test_labels_may_differ_on_purpose():
    (warning,) = compare_with_all_kinds(Trees(KINDS, lambda label: 2 - label))
    assert "ash is 0 in test and 2 in train; cedar" in warning
    own_numbers = Trees(KINDS[::2])
    own_numbers.class_to_idx = None
    assert compare_with_all_kinds(own_numbers) == []


def test_only_a_share_of_the_training_set_has_its_transforms():
    train, val = random_split(Trees(KINDS), [4, 2])
    sources = {"train": [Source(train)], "val": [Source(val)], "test": [Source(Trees(KINDS))]}
    (warning,) = check_augmented_sets(sources, (), "own")
    assert "samples for val come" in warning
    assert check_augmented_sets(sources, (), "global") == []  # these samples draw nothing


def make_folder(root, kinds, *, flips=False, allow_empty=False):
    """Each kind has its own bright column."""
    from torchvision import datasets, transforms

    for kind in KINDS if allow_empty else kinds:
        Path(root, kind).mkdir(parents=True)
    for kind in kinds:
        image = Image.new("L", (3, 1))
        image.putpixel((KINDS.index(kind), 0), 255)
        for number in range(5):
            image.save(Path(root, kind, f"{number}.png"))
    last = transforms.RandomHorizontalFlip() if flips else transforms.Normalize(0.5, 0.5)
    return datasets.ImageFolder(root, transforms.Compose([transforms.ToTensor(), last]), allow_empty=allow_empty)


@pytest.mark.slow
def test_sites_that_lack_a_class_are_refused_and_the_remedy_works():
    kinds = {"north": KINDS[1:], "south": KINDS[::2]}
    test = make_folder("test", KINDS)
    sites = {site: make_folder(site, own) for site, own in kinds.items()}
    with pytest.raises(gs.ConfigError, match="birch is 1 in test and 0 in train of north"):
        gs.train("LogisticRegression", gs.per_node(sites), test=test, steps=30)
    sites = {site: make_folder(f"whole_{site}", own, allow_empty=True) for site, own in kinds.items()}
    (run,) = gs.train("LogisticRegression", gs.per_node(sites), test=test, steps=30).runs
    assert run.last["test_accuracy"] == 1


@pytest.mark.slow
def test_fraction_is_refused_only_with_random_transforms():
    with pytest.raises(gs.ConfigError, match=r"val: .*augment=.*random_split"):
        gs.train("LogisticRegression", make_folder("flipped", KINDS, flips=True), val=0.4, nodes=2, steps=1)
    (run,) = gs.train("LogisticRegression", make_folder("plain", KINDS), val=0.4, nodes=2, steps=1).runs
    assert "val_accuracy" in run.last


class Noisy(Dataset):
    def __init__(self, targets):
        self.targets = targets

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return torch.randn(2), self.targets[index]


def train_on_noise(data, **options):
    (run,) = gs.train(torch.nn.Linear(2, 2), data, nodes=1, steps=1, engine="loop", **options).runs
    return run


def test_noisy_classes_need_a_split_by_the_user():
    data = Noisy(torch.arange(20) % 2)
    with pytest.raises(gs.ConfigError, match="random_split"):
        train_on_noise(data, test=0.2)
    train, test = random_split(data, [16, 4])
    assert "test_accuracy" in train_on_noise(train, test=test).last


def test_denoising_takes_a_fraction():
    run = train_on_noise(Noisy(torch.eye(2).repeat(10, 1) / 3), test=0.2, loss=torch.nn.MSELoss())
    assert "test_loss" in run.last
    assert "augment=" not in str(run.summary["warnings"])
