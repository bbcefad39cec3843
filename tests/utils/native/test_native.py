"""Functions as machine code: the bits of what is written, and a file that saves the next process the compiler."""

from __future__ import annotations

import stat
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from gossipsim.utils.native import Floats, Native, function, intrinsics, registers


def _add(n: int, a: float, x: Floats, y: Floats) -> None:
    kept = registers(y)
    for i in range(n):
        kept[0] = _product(a, x[i])
        y[i] += kept[0]


def _product(a: float, b: float) -> float:
    return a * b


AWKWARD = [1 + 2**-23, -1.0, 1e-45, 3e38, -0.0, 0.0, np.inf, np.nan, 1 / 3, 1e-38]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(
        function, "_list_cache_folders", lambda: [tmp_path / "none.txt" / "below a file", tmp_path / "cache"]
    )
    (tmp_path / "none.txt").touch()
    return tmp_path / "cache"


def added(dtype: torch.dtype, made: Native) -> torch.Tensor:
    a = 1 + torch.finfo(dtype).eps
    x, y = (torch.tensor(AWKWARD, dtype=dtype)[k].flatten() for k in np.indices((10, 10)))
    code = made.of(dtype)
    assert code is not None
    code(len(x), a, x.data_ptr(), y.data_ptr())
    return y


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_native_code_rounds_every_operation(dtype: torch.dtype, folder: Path) -> None:
    x, y = (torch.tensor(AWKWARD, dtype=dtype)[k].flatten() for k in np.indices((10, 10)))
    expected = y + x * (1 + torch.finfo(dtype).eps)
    assert torch.equal(added(dtype, Native(_add)).nan_to_num(7.0), expected.nan_to_num(7.0))


def test_code_is_compiled_once(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = added(torch.float64, Native(_add))
    (kept,) = folder.glob("*.o")
    monkeypatch.setitem(sys.modules, "gossipsim.utils.native.numba_frontend", None)
    function._warn_no_compiler.cache_clear()
    with pytest.warns(UserWarning, match="numba cannot be imported"):
        assert Native(_add).of(torch.float32) is None
    assert torch.equal(added(torch.float64, Native(_add)).nan_to_num(7.0), expected.nan_to_num(7.0))
    kept.write_bytes(kept.read_bytes()[:-9] + b"\0" * 9)
    assert Native(_add).of(torch.float64) is None, "a damaged file was loaded"


def test_only_the_first_compilation_is_announced(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    function._announce_compilation.cache_clear()
    for dtype in (torch.float32, torch.float64):
        Native(_add).of(dtype)
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count("compiling machine code")) == ("", 1)
    function._announce_compilation.cache_clear()
    Native(_add).of(torch.float32)
    assert capsys.readouterr().err == ""


def test_native_code_runs_without_a_writable_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch(stat.S_IRUSR)
    monkeypatch.setattr(function, "_list_cache_folders", lambda: [tmp_path / "file"])
    assert added(torch.float64, Native(_add)).shape == (100,)


def test_compile_failure_warns(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def program(*_: object, **__: object) -> str:
        raise AttributeError("no such attribute")

    monkeypatch.setattr("gossipsim.utils.native.numba_frontend.function_to_ir", program)
    with pytest.warns(UserWarning, match="without machine code, which is slower: AttributeError: no such attribute"):
        assert Native(_add).of(torch.float64) is None


def test_unsupported_dtypes_have_no_code() -> None:
    assert Native(_add).of(torch.bfloat16) is None


@pytest.mark.slow
def test_cached_code_loads_without_importing_numba() -> None:
    """It would cost every start half a second."""
    program = "import sys, gossipsim.mixing.kernel as kernel; kernel.compile_kernels(); print('numba' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)
    said = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout
    assert said == "False\n"


def test_registers_raises_outside_machine_code() -> None:
    with pytest.raises(TypeError, match="machine code"):
        intrinsics.registers(0)
