"""Adapts Triton's interpreter, which runs vLLM's Triton kernels with NumPy."""

import ast
import dataclasses
import inspect
from importlib.util import find_spec
from types import ModuleType, SimpleNamespace

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from tests.simulated_gpu.device.graphs import kernel
from tests.simulated_gpu.memory import H100
from tests.simulated_gpu.patches import TRITON, constant

WARP_SIZE = 32
BFLOAT16_NAN = 0x7FC0


def allow_triton(importing: ModuleType) -> None:
    """vLLM turns Triton off in its package for CPUs, and where it finds no driver."""
    if find_spec("triton") is None:
        raise RuntimeError(
            "vLLM needs Triton on the simulated GPU. Install it with `make venv`, or:"
            f" pip install --no-deps --target {TRITON} -r requirements/triton.txt"
        )
    import triton

    importing.HAS_TRITON = True
    target = triton.backends.compiler.GPUTarget("cuda", 10 * H100.major + H100.minor, WARP_SIZE)
    properties = {
        "max_shared_mem": H100.shared_memory_per_block_optin,
        "multiprocessor_count": H100.multi_processor_count,
    }
    driver = SimpleNamespace(
        get_current_target=constant(target),
        get_current_device=torch.cuda.current_device,
        utils=SimpleNamespace(get_device_properties=constant(properties)),
    )
    triton.runtime.driver.set_active(driver)


def skip_autotuning(autotuner: ModuleType) -> None:
    autotuner.Autotuner._bench = constant([0.0] * 3)  # quantiles of the time


def adapt_interpreter(interpreter: ModuleType) -> None:
    executor = interpreter.GridExecutor
    # Kernels work on the GPU's own addresses and not on copies, since tensors may hold pointers.
    executor._init_args_hst = lambda _, args, kwargs: (args, kwargs)
    executor._restore_args_dev = constant()
    executor.__call__ = kernel(executor.__call__)
    interpreter.tl.extra.cuda.gdc_wait = constant()
    interpreter.tl.extra.cuda.gdc_launch_dependents = constant()
    interpreter.ASTTransformer.visit_For = assign_loop_index
    builder = interpreter.interpreter_builder
    builder.options = dataclasses.replace(builder.options, sanitize_overflow=False)
    patch_language_once(interpreter)
    convert_late_arguments(interpreter)
    compute_bfloat16(interpreter)
    cache_numpy_types(interpreter)


def assign_loop_index(transformer: ast.NodeTransformer, loop: ast.For) -> ast.AST:
    """The index is a tensor in compiled Triton. The interpreter only converts what is assigned."""
    if ast.unparse(loop.iter).startswith(("range(", "tl.range(")):
        loop.body[:0] = ast.parse(f"{loop.target.id} = {loop.target.id}").body
    return transformer.generic_visit(loop)


def patch_language_once(interpreter: ModuleType) -> None:
    """The interpreter replaces `triton.language` at every call, which takes most of its time."""
    patch = interpreter._patch_lang
    patched_modules = set()

    def patch_once(function):
        if function.__module__ not in patched_modules:
            patched_modules.add(function.__module__)
            patch(function)
            for name, value in function.__globals__.items():  # such as `exp = tl.exp`
                if inspect.isfunction(value) and interpreter.tl.core.is_builtin(value):
                    function.__globals__[name] = getattr(interpreter.tl, value.__name__, value)
        return interpreter._LangPatchScope()  # which has nothing to restore

    interpreter._patch_lang = patch_once


def cache_numpy_types(interpreter: ModuleType) -> None:
    """The interpreter builds its table of types again for each operation."""
    convert = interpreter._get_np_dtype
    numpy_types = {}

    def convert_once(dtype):
        if dtype.name not in numpy_types:
            numpy_types[dtype.name] = convert(dtype)
        return numpy_types[dtype.name]

    interpreter._get_np_dtype = convert_once


def convert_late_arguments(interpreter: ModuleType) -> None:
    """The grid function of vLLM's convolution replaces arguments of its kernel."""
    init = interpreter.GridExecutor.__init__

    def init_converting(executor, function, names, grid, *others):
        def converting_grid(arguments):
            shape = grid(arguments)
            arguments.update(tree_map_only(torch.Tensor, interpreter._implicit_cvt, arguments))
            return shape

        init(executor, function, names, converting_grid if callable(grid) else grid, *others)

    interpreter.GridExecutor.__init__ = init_converting


def compute_bfloat16(interpreter: ModuleType) -> None:
    """NumPy has no bfloat16, and the interpreter would take its bits for integers."""
    tl = interpreter.tl
    builder = interpreter.InterpreterBuilder
    cast = builder.cast_impl
    binary = builder.binary_op
    dot = builder.create_dot

    def widen(x):
        if x.dtype.scalar != tl.bfloat16:
            return x
        data = (x.data.astype(np.uint32) << 16).view(np.float32)
        return interpreter.TensorHandle(data, tl.float32)

    def narrow(data):
        bits = np.asarray(data, np.float32).view(np.uint32)
        nearest_even = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16
        rounded = np.where(np.isnan(data), BFLOAT16_NAN, nearest_even)
        return interpreter.TensorHandle(rounded.astype(np.uint16), tl.bfloat16)

    def binary_op(self, x, y, operation):
        z = binary(self, widen(x), widen(y), operation)
        return narrow(z.data) if x.dtype.scalar == tl.bfloat16 and z.data.dtype != bool else z

    def cast_impl(self, x, dtype):
        return narrow(widen(x).data) if dtype.scalar == tl.bfloat16 else cast(self, widen(x), dtype)

    builder.binary_op = binary_op
    builder.cast_impl = cast_impl
    builder.create_dot = lambda self, x, y, *others: dot(self, widen(x), widen(y), *others)
    builder.get_bf16 = lambda _, value: narrow([value])
