"""The example scripts, and a short MNIST for them."""

import struct
from pathlib import Path

SCRIPTS = Path(__file__).parents[2] / "examples" / "scripts"


def shorten_mnist(source, count, monkeypatch, test_count=None):
    """Lets `mnist.py` find the first samples of each set."""
    folder = Path("data", "MNIST", "raw").absolute()
    folder.mkdir(parents=True)
    for path in (source / "MNIST" / "raw").glob("*-ubyte"):
        content = path.read_bytes()
        header, sample = (16, 784) if "images" in path.name else (8, 1)
        wanted = test_count if test_count and path.name.startswith("t10k") else count
        size = min(wanted, (len(content) - header) // sample)
        (folder / path.name).write_bytes(content[:4] + struct.pack(">I", size) + content[8 : header + size * sample])
    monkeypatch.setenv("GOSSIPSIM_DATA", str(folder.parents[1]))
