"""Translates Python functions to LLVM IR with numba. Imported only to compile, since importing numba takes 0.5 s.

Most of this file defines the intrinsics: the vector operations that kernels can call. Each takes the types of its
arguments, and returns its signature with a generator of its IR.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import cache
from types import FunctionType
from typing import Any

import numba
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic, lower_builtin, models, register_model, type_callable

from gossipsim.utils.native import intrinsics
from gossipsim.utils.native.llvm_backend import Machine

_INTRINSICS: dict[Any, Any] = {}


def function_to_ir(
    function: Callable[..., None], kinds: list[str], itemsize: int, name: str, *, contracts: bool
) -> str:
    """The LLVM IR of a function that takes the address of its arguments, 8 bytes each.

    Args:
        kinds, contracts: See :class:`~gossipsim.utils.native.Native`.
        itemsize: Bytes per floating-point number.
        name: Name of the function in the program.
    """
    float_type = {4: types.float32, 8: types.float64}[itemsize]
    numba_types = {
        "int": types.int64,
        "float": float_type,
        "Integers": types.CPointer(types.int64),
        "ShortIntegers": types.CPointer(types.int32),
        "Floats": types.CPointer(float_type),
    }
    dispatcher = _make_dispatcher(function, _Vector(float_type), contracts, inlined=False)
    dispatcher.compile(types.void(*(numba_types[annotation] for annotation in kinds)))
    (compiled,) = dispatcher.overloads.values()
    text: str = compiled.library.get_llvm_str()
    return text + _emit_entry_point(compiled.fndesc.llvm_func_name, kinds, {4: "float", 8: "double"}[itemsize], name)


def _emit_entry_point(function: str, annotations: list[str], float_type: str, name: str) -> str:
    """The entry point, which unpacks the arguments."""
    ir_types, lines = {"int": "i64", "float": float_type}, []
    for k, annotation in enumerate(annotations):
        packed_type = {"int": "i64", "float": "double"}.get(annotation, "ptr")
        lines += [f"%at{k} = getelementptr i64, ptr %arguments, i64 {k}", f"%a{k} = load {packed_type}, ptr %at{k}"]
        if annotation == "float" and float_type == "float":
            lines[-1:] = [f"%d{k} = load double, ptr %at{k}", f"%a{k} = fptrunc double %d{k} to float"]
    arguments = "".join(f", {ir_types.get(annotation, 'ptr')} %a{k}" for k, annotation in enumerate(annotations))
    lines += ["%nothing = alloca ptr", f'call i32 @"{function}"(ptr %nothing, ptr null{arguments})', "ret void"]
    return f'\ndefine void @"{name}"(ptr %arguments) {{\n' + "\n".join(lines) + "\n}\n"


@cache  # kernels share the functions that they call
def _make_dispatcher(function: Any, vector: _Vector, contracts: bool, *, inlined: bool = True) -> Any:
    """The function as a numba dispatcher, with the functions that it calls inlined."""
    referenced = {name: function.__globals__.get(name) for name in function.__code__.co_names}
    callees = {
        name: _INTRINSICS[callee] if callee in _INTRINSICS else _make_dispatcher(callee, vector, contracts)
        for name, callee in referenced.items()
        if isinstance(callee, FunctionType)
    }
    namespace = function.__globals__ | callees | {"LANES": 256 // vector.number.bitwidth, "WIDTH": vector.width}
    options: dict[str, Any] = {"error_model": "numpy", "no_cpython_wrapper": True, "no_cfunc_wrapper": True}
    if contracts:
        options["fastmath"] = {"contract", "reassoc", "nsz"}
    return numba.njit(forceinline=inlined, **options)(FunctionType(function.__code__, namespace, function.__name__))


class _Vector(types.Type):  # type: ignore[misc]
    """The numba type of a vector."""

    def __init__(self, number: Any) -> None:
        self.number, self.width = number, 8 * Machine.detect().vector_bytes // number.bitwidth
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


def _register_intrinsic(definition: Callable[..., Any]) -> None:
    _INTRINSICS[getattr(intrinsics, definition.__name__.removeprefix("_"))] = intrinsic(definition)


def _define_intrinsic(signature: Any, emit: Callable[..., Any]) -> Any:
    """The definition of an intrinsic whose IR is written by `emit(builder, *arguments)`."""

    def codegen(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        result = emit(builder, *arguments)
        return context.get_dummy_value() if signature.return_type == types.void else result

    return signature, codegen


def _call_llvm_builtin(builder: Any, name: str, return_type: Any, *arguments: Any, **options: Any) -> Any:
    """Calls a function that is built into LLVM."""
    function_type = ir.FunctionType(return_type, [argument.type for argument in arguments])
    return builder.call(
        cgutils.get_or_insert_function(builder.module, function_type, f"llvm.{name}"), arguments, **options
    )


def _shuffle_vectors(builder: Any, a: Any, b: Any, order: list[int]) -> Any:
    return builder.shuffle_vector(a, b, ir.VectorType(ir.IntType(32), len(order))(order))


@_register_intrinsic
def _registers(_: Any, like: Any) -> Any:
    """Stack memory, which LLVM replaces by registers."""

    def codegen(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return cgutils.alloca_once(builder, context.get_data_type(like.dtype), size=256)

    return like(like), codegen


@_register_intrinsic
def _vectors(_: Any, like: Any) -> Any:
    vector = _Vector(like.dtype)
    return _define_intrinsic(
        types.CPointer(vector)(like), lambda builder, _: cgutils.alloca_once(builder, vector.llvm, size=36)
    )


@_register_intrinsic
def _power_of_two(_: Any, exponent: Any) -> Any:
    """Constructs the bits of the result."""

    def emit(builder: Any, value: Any) -> Any:
        size, mantissa, bias = (32, 23, 127) if exponent == types.float32 else (64, 52, 1023)
        biased = builder.add(builder.fptosi(value, ir.IntType(32)), ir.IntType(32)(bias))
        bits = biased if size == 32 else builder.zext(biased, ir.IntType(size))
        return builder.bitcast(builder.shl(bits, bits.type(mantissa)), value.type)

    return _define_intrinsic(exponent(exponent), emit)


@_register_intrinsic
def _moved(_: Any, address: Any, count: Any) -> Any:
    return _define_intrinsic(address(address, types.int64), lambda builder, start, offset: builder.gep(start, [offset]))


@_register_intrinsic
def _load(_: Any, address: Any, index: Any) -> Any:
    vector = _Vector(address.dtype)

    def emit(builder: Any, start: Any, offset: Any) -> Any:
        return builder.load(builder.bitcast(builder.gep(start, [offset]), vector.llvm.as_pointer()), align=4)

    return _define_intrinsic(vector(address, types.int64), emit)


@_register_intrinsic
def _store(_: Any, address: Any, index: Any, vector: Any) -> Any:
    def emit(builder: Any, start: Any, offset: Any, value: Any) -> None:
        builder.store(value, builder.bitcast(builder.gep(start, [offset]), vector.llvm.as_pointer()), align=4)

    return _define_intrinsic(types.void(address, types.int64, vector), emit)


def _get_bf16_address(builder: Any, start: Any, offset: Any, width: int) -> Any:
    """The address of a vector of bfloat16, which are the upper halves of float32."""
    first = builder.gep(builder.bitcast(start, ir.IntType(16).as_pointer()), [offset])
    return builder.bitcast(first, ir.VectorType(ir.IntType(16), width).as_pointer())


@_register_intrinsic
def _load_bf16(_: Any, address: Any, index: Any) -> Any:
    vector = _Vector(address.dtype)
    words, singles = (ir.VectorType(element, vector.width) for element in (ir.IntType(32), ir.FloatType()))

    def emit(builder: Any, start: Any, offset: Any) -> Any:
        bits = builder.zext(builder.load(_get_bf16_address(builder, start, offset, vector.width), align=2), words)
        return builder.fpext(builder.bitcast(builder.shl(bits, words(16)), singles), vector.llvm)

    return _define_intrinsic(vector(address, types.int64), emit)


@_register_intrinsic
def _store_bf16(_: Any, address: Any, index: Any, vector: Any) -> Any:
    halves, words, singles = (
        ir.VectorType(element, vector.width) for element in (ir.IntType(16), ir.IntType(32), ir.FloatType())
    )

    def emit(builder: Any, start: Any, offset: Any, value: Any) -> None:
        bits = builder.bitcast(builder.fptrunc(value, singles), words)
        odd = builder.and_(builder.lshr(bits, words(16)), words(1))
        rounded = builder.lshr(builder.add(builder.add(bits, odd), words(0x7FFF)), words(16))
        builder.store(builder.trunc(rounded, halves), _get_bf16_address(builder, start, offset, vector.width), align=2)

    return _define_intrinsic(types.void(address, types.int64, vector), emit)


@_register_intrinsic
def _broadcast(_: Any, like: Any, number: Any) -> Any:
    vector = _Vector(like.dtype)

    def emit(builder: Any, _: Any, value: Any) -> Any:
        first = builder.insert_element(vector.llvm(ir.Undefined), value, ir.IntType(32)(0))
        return _shuffle_vectors(builder, first, first, [0] * vector.width)

    return _define_intrinsic(vector(like, like.dtype), emit)


@_register_intrinsic
def _multiply_add(_: Any, a: Any, b: Any, c: Any) -> Any:
    name = f"fmuladd.{c.name}" if isinstance(c, _Vector) else f"fmuladd.f{c.bitwidth}"
    return _define_intrinsic(
        c(c, c, c), lambda builder, *values: _call_llvm_builtin(builder, name, values[0].type, *values)
    )


@_register_intrinsic
def _where_above(_: Any, a: Any, b: Any, then: Any, otherwise: Any) -> Any:
    def emit(builder: Any, x: Any, y: Any, *choices: Any) -> Any:
        above = builder.or_(builder.fcmp_ordered(">", x, y), builder.fcmp_unordered("uno", x, x))
        return builder.select(above, *choices)

    return _define_intrinsic(a(a, a, a, a), emit)


@_register_intrinsic
def _inverse_root(_: Any, vector: Any) -> Any:
    def emit(builder: Any, x: Any) -> Any:
        return builder.fdiv(x.type([1.0] * vector.width), _call_llvm_builtin(builder, f"sqrt.{vector.name}", x.type, x))

    return _define_intrinsic(vector(vector), emit)


@_register_intrinsic
def _total(_: Any, vector: Any) -> Any:
    def emit(builder: Any, x: Any) -> Any:
        element = x.type.element
        return _call_llvm_builtin(
            builder, f"vector.reduce.fadd.{vector.name}", element, element(-0.0), x, fastmath=["reassoc"]
        )

    return _define_intrinsic(vector.number(vector), emit)


@_register_intrinsic
def _transpose(_: Any, square: Any) -> Any:
    """Swaps the off-diagonal blocks of size 1, 2, 4, ..."""
    n = square.dtype.width

    def emit(builder: Any, start: Any) -> None:
        pointers = [cgutils.gep(builder, start, i) for i in range(n)]
        rows = [builder.load(pointer) for pointer in pointers]
        for size in (1 << power for power in range(n.bit_length() - 1)):
            upper = [n + j - size if j & size else j for j in range(n)]
            rows = [
                _shuffle_vectors(builder, rows[i & ~size], rows[i | size], [j + (i & size) for j in upper])
                for i in range(n)
            ]
        for row, pointer in zip(rows, pointers, strict=True):
            builder.store(row, pointer)

    return _define_intrinsic(types.void(square), emit)


@_register_intrinsic
def _call(_: Any, function: Any, arguments: Any) -> Any:
    def emit(builder: Any, address: Any, packed: Any) -> None:
        builder.call(builder.inttoptr(address, ir.FunctionType(ir.VoidType(), [packed.type]).as_pointer()), [packed])

    return _define_intrinsic(types.void(types.int64, arguments), emit)
