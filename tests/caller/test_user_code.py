"""One rule decides which files are the user's, and one which objects."""

import dataclasses
import json
import sys

import pytest
import torch

import gossipsim as gs
from gossipsim.utils.user_code import is_user_file, is_user_object


@dataclasses.dataclass
class Settings:
    rate: float = 0.1


@pytest.mark.parametrize("file", ["/home/ada/my-packages/net.py", "/home/ada/old-site-packages/net.py", "net.py"])
def test_file_is_the_users_unless_a_folder_has_the_exact_name(file):
    assert is_user_file(file)


@pytest.mark.parametrize("file", [None, "<frozen os>", "/usr/lib/dist-packages", gs.__file__, json.__file__])
def test_file_of_a_library_is_not_the_users(file):
    assert not is_user_file(file)


def test_object_belongs_to_its_module():
    generated = eval("lambda: 0", vars(json))
    of_cell = eval("lambda: 0", {"__name__": "__main__"})
    assert all(map(is_user_object, [Settings, Settings.__init__, of_cell, sys._getframe()]))
    assert not any(map(is_user_object, [int, sys, torch.nn.Linear, json.loads, generated, gs.load]))
