"""Translates Python functions to LLVM IR with numba. Imported only to compile, since importing numba takes 0.5 s."""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import cache
from types import FunctionType
from typing import TYPE_CHECKING, Any

import numba
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic, lower_builtin, models, register_model, type_callable

from gossipsim.native import intrinsics
from gossipsim.native.llvm_backend import Machine

if TYPE_CHECKING:
    from gossipsim.native.function import Native


def program(native: Native, itemsize: int, name: str) -> str:
    """The LLVM IR of a function that takes the address of its arguments, 8 bytes each.

    Args:
        itemsize: Bytes per floating-point number.
        name: Name of the function in the program.
    """
    number = {4: types.float32, 8: types.float64}[itemsize]
    kinds = {
        "int": types.int64,
        "float": number,
        "Integers": types.CPointer(types.int64),
        "ShortIntegers": types.CPointer(types.int32),
        "Floats": types.CPointer(number),
    }
    found = _compilable(native.function, _Vector(number), native.contracts, inlined=False)
    found.compile(types.void(*(kinds[kind] for kind in native.kinds)))
    (result,) = found.overloads.values()
    text: str = result.library.get_llvm_str()
    return text + _entry(result.fndesc.llvm_func_name, native.kinds, {4: "float", 8: "double"}[itemsize], name)


def _entry(function: str, kinds: list[str], number: str, name: str) -> str:
    """The entry point, which unpacks the arguments."""
    types_, lines = {"int": "i64", "float": number}, []
    for k, kind in enumerate(kinds):
        found = {"int": "i64", "float": "double"}.get(kind, "ptr")
        lines += [f"%at{k} = getelementptr i64, ptr %arguments, i64 {k}", f"%a{k} = load {found}, ptr %at{k}"]
        if kind == "float" and number == "float":
            lines[-1:] = [f"%d{k} = load double, ptr %at{k}", f"%a{k} = fptrunc double %d{k} to float"]
    given = "".join(f", {types_.get(kind, 'ptr')} %a{k}" for k, kind in enumerate(kinds))
    lines += ["%nothing = alloca ptr", f'call i32 @"{function}"(ptr %nothing, ptr null{given})', "ret void"]
    return f'\ndefine void @"{name}"(ptr %arguments) {{\n' + "\n".join(lines) + "\n}\n"


@cache  # kernels share the functions that they call
def _compilable(function: Any, vector: _Vector, contracts: bool, *, inlined: bool = True) -> Any:
    """The function as a numba dispatcher, with the functions that it calls inlined."""
    known = {name: function.__globals__.get(name) for name in function.__code__.co_names}
    called = {
        name: _INTRINSICS[one] if one in _INTRINSICS else _compilable(one, vector, contracts)
        for name, one in known.items()
        if isinstance(one, FunctionType)
    }
    names = function.__globals__ | called | {"LANES": 256 // vector.number.bitwidth, "WIDTH": vector.width}
    options: dict[str, Any] = {"error_model": "numpy", "no_cpython_wrapper": True, "no_cfunc_wrapper": True}
    if contracts:
        options["fastmath"] = {"contract", "reassoc", "nsz"}
    return numba.njit(forceinline=inlined, **options)(FunctionType(function.__code__, names, function.__name__))


class _Vector(types.Type):  # type: ignore[misc]
    """The numba type of a vector."""

    def __init__(self, number: Any) -> None:
        self.number, self.width = number, 8 * Machine.here().vector_bytes // number.bitwidth
        self.llvm = ir.VectorType(ir.FloatType() if number.bitwidth == 32 else ir.DoubleType(), self.width)
        super().__init__(f"v{self.width}f{number.bitwidth}")


@register_model(_Vector)
class _VectorModel(models.PrimitiveModel):  # type: ignore[misc]
    def __init__(self, manager: Any, vector: _Vector) -> None:
        super().__init__(manager, vector, vector.llvm)


def _define_operator(operation: Any, instruction: str) -> None:
    type_callable(operation)(lambda _: lambda a, b: a if isinstance(a, _Vector) and a == b else None)
    lower_builtin(operation, _Vector, _Vector)(lambda _, builder, __, values: getattr(builder, instruction)(*values))


for _name in ("add", "sub", "mul"):
    _define_operator(getattr(operator, _name), f"f{_name}")
    _define_operator(getattr(operator, f"i{_name}"), f"f{_name}")


# The intrinsics. Each takes the types of its arguments, and returns its signature with a generator of its IR.

_INTRINSICS: dict[Any, Any] = {}


def _implementation(definition: Callable[..., Any]) -> None:
    _INTRINSICS[getattr(intrinsics, definition.__name__.removeprefix("_"))] = intrinsic(definition)


def _emits(signature: Any, emit: Callable[..., Any]) -> Any:
    """The definition of an intrinsic whose IR is written by `emit(builder, *arguments)`."""

    def make(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        result = emit(builder, *arguments)
        return context.get_dummy_value() if signature.return_type == types.void else result

    return signature, make


def _llvm(builder: Any, name: str, result: Any, *arguments: Any, **options: Any) -> Any:
    """Calls a function that is built into LLVM."""
    kind = ir.FunctionType(result, [argument.type for argument in arguments])
    return builder.call(cgutils.get_or_insert_function(builder.module, kind, f"llvm.{name}"), arguments, **options)


def _shuffle(builder: Any, a: Any, b: Any, order: list[int]) -> Any:
    return builder.shuffle_vector(a, b, ir.VectorType(ir.IntType(32), len(order))(order))


@_implementation
def _registers(_: Any, like: Any) -> Any:
    """Stack memory, which LLVM replaces by registers."""

    def make(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return cgutils.alloca_once(builder, context.get_data_type(like.dtype), size=256)

    return like(like), make


@_implementation
def _vectors(_: Any, like: Any) -> Any:
    vector = _Vector(like.dtype)
    return _emits(types.CPointer(vector)(like), lambda builder, _: cgutils.alloca_once(builder, vector.llvm, size=36))


@_implementation
def _power_of_two(_: Any, exponent: Any) -> Any:
    """Constructs the bits of the result."""

    def emit(builder: Any, value: Any) -> Any:
        size, mantissa, bias = (32, 23, 127) if exponent == types.float32 else (64, 52, 1023)
        whole = builder.add(builder.fptosi(value, ir.IntType(32)), ir.IntType(32)(bias))
        bits = whole if size == 32 else builder.zext(whole, ir.IntType(size))
        return builder.bitcast(builder.shl(bits, bits.type(mantissa)), value.type)

    return _emits(exponent(exponent), emit)


@_implementation
def _moved(_: Any, address: Any, count: Any) -> Any:
    return _emits(address(address, types.int64), lambda builder, start, by: builder.gep(start, [by]))


@_implementation
def _load(_: Any, address: Any, at: Any) -> Any:
    vector = _Vector(address.dtype)

    def emit(builder: Any, start: Any, by: Any) -> Any:
        return builder.load(builder.bitcast(builder.gep(start, [by]), vector.llvm.as_pointer()), align=4)

    return _emits(vector(address, types.int64), emit)


@_implementation
def _store(_: Any, address: Any, at: Any, vector: Any) -> Any:
    def emit(builder: Any, start: Any, by: Any, value: Any) -> None:
        builder.store(value, builder.bitcast(builder.gep(start, [by]), vector.llvm.as_pointer()), align=4)

    return _emits(types.void(address, types.int64, vector), emit)


def _halves(builder: Any, start: Any, by: Any, width: int) -> Any:
    """The address of a vector of bfloat16, which are the upper halves of float32."""
    first = builder.gep(builder.bitcast(start, ir.IntType(16).as_pointer()), [by])
    return builder.bitcast(first, ir.VectorType(ir.IntType(16), width).as_pointer())


@_implementation
def _load_bf16(_: Any, address: Any, at: Any) -> Any:
    vector = _Vector(address.dtype)
    words, singles = (ir.VectorType(kind, vector.width) for kind in (ir.IntType(32), ir.FloatType()))

    def emit(builder: Any, start: Any, by: Any) -> Any:
        bits = builder.zext(builder.load(_halves(builder, start, by, vector.width), align=2), words)
        return builder.fpext(builder.bitcast(builder.shl(bits, words(16)), singles), vector.llvm)

    return _emits(vector(address, types.int64), emit)


@_implementation
def _store_bf16(_: Any, address: Any, at: Any, vector: Any) -> Any:
    halves, words, singles = (
        ir.VectorType(kind, vector.width) for kind in (ir.IntType(16), ir.IntType(32), ir.FloatType())
    )

    def emit(builder: Any, start: Any, by: Any, value: Any) -> None:
        bits = builder.bitcast(builder.fptrunc(value, singles), words)
        odd = builder.and_(builder.lshr(bits, words(16)), words(1))
        rounded = builder.lshr(builder.add(builder.add(bits, odd), words(0x7FFF)), words(16))
        builder.store(builder.trunc(rounded, halves), _halves(builder, start, by, vector.width), align=2)

    return _emits(types.void(address, types.int64, vector), emit)


@_implementation
def _broadcast(_: Any, like: Any, number: Any) -> Any:
    vector = _Vector(like.dtype)

    def emit(builder: Any, _: Any, value: Any) -> Any:
        first = builder.insert_element(vector.llvm(ir.Undefined), value, ir.IntType(32)(0))
        return _shuffle(builder, first, first, [0] * vector.width)

    return _emits(vector(like, like.dtype), emit)


@_implementation
def _multiply_add(_: Any, a: Any, b: Any, c: Any) -> Any:
    name = f"fmuladd.{c.name}" if isinstance(c, _Vector) else f"fmuladd.f{c.bitwidth}"
    return _emits(c(c, c, c), lambda builder, *values: _llvm(builder, name, values[0].type, *values))


@_implementation
def _where_above(_: Any, a: Any, b: Any, then: Any, otherwise: Any) -> Any:
    def emit(builder: Any, x: Any, y: Any, *choices: Any) -> Any:
        above = builder.or_(builder.fcmp_ordered(">", x, y), builder.fcmp_unordered("uno", x, x))
        return builder.select(above, *choices)

    return _emits(a(a, a, a, a), emit)


@_implementation
def _inverse_root(_: Any, vector: Any) -> Any:
    def emit(builder: Any, x: Any) -> Any:
        return builder.fdiv(x.type([1.0] * vector.width), _llvm(builder, f"sqrt.{vector.name}", x.type, x))

    return _emits(vector(vector), emit)


@_implementation
def _total(_: Any, vector: Any) -> Any:
    def emit(builder: Any, x: Any) -> Any:
        number = x.type.element
        return _llvm(builder, f"vector.reduce.fadd.{vector.name}", number, number(-0.0), x, fastmath=["reassoc"])

    return _emits(vector.number(vector), emit)


@_implementation
def _transpose(_: Any, square: Any) -> Any:
    """Swaps the off-diagonal blocks of size 1, 2, 4, ..."""
    n = square.dtype.width

    def emit(builder: Any, start: Any) -> None:
        places = [cgutils.gep(builder, start, i) for i in range(n)]
        rows = [builder.load(place) for place in places]
        for size in (1 << power for power in range(n.bit_length() - 1)):
            upper = [n + j - size if j & size else j for j in range(n)]
            rows = [
                _shuffle(builder, rows[i & ~size], rows[i | size], [j + (i & size) for j in upper]) for i in range(n)
            ]
        for row, place in zip(rows, places, strict=True):
            builder.store(row, place)

    return _emits(types.void(square), emit)


@_implementation
def _call(_: Any, function: Any, arguments: Any) -> Any:
    def emit(builder: Any, address: Any, packed: Any) -> None:
        builder.call(builder.inttoptr(address, ir.FunctionType(ir.VoidType(), [packed.type]).as_pointer()), [packed])

    return _emits(types.void(types.int64, arguments), emit)
