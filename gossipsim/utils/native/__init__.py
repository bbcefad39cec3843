"""Machine code from loops in plain Python, for operations that torch and numpy do not have.

    @native()
    def add(n: int, a: float, x: Floats, y: Floats) -> None:
        for i in range(n):
            y[i] += a * x[i]

    add.of(torch.float64)(n, 0.5, x.data_ptr(), y.data_ptr())

numba compiles a function when a machine first needs it, in a second or two. The machine code is stored in a file, and
later processes load it in milliseconds, without numba. Forked processes inherit it.
"""

from gossipsim.utils.native.function import (
    Code,
    Floats,
    Integers,
    Native,
    ShortIntegers,
    listen_for_compilation,
    native,
    vector_width,
)
from gossipsim.utils.native.intrinsics import LANES, power_of_two, registers
from gossipsim.utils.native.program import Address, NotCompiled, Program

__all__ = [
    "LANES",
    "Address",
    "Code",
    "Floats",
    "Integers",
    "Native",
    "NotCompiled",
    "Program",
    "ShortIntegers",
    "listen_for_compilation",
    "native",
    "power_of_two",
    "registers",
    "vector_width",
]
