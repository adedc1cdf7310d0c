"""Changes to Triton, each applied after the import of the module that it takes."""

import os
from pathlib import Path
from types import ModuleType

from tests.cuda_wheels.triton_to_c.dtypes import size_of
from tests.cuda_wheels.triton_to_c.parsing import parse_operation
from tests.cuda_wheels.values.driver import FOLDER, driver


def keep_ttir(compiler: ModuleType) -> None:
    """Stores the TTIR of each compiled kernel under the hash of its cubin, for the driver."""
    init = compiler.CompiledKernel.__init__

    def init_and_keep(kernel, *args, **kwargs):
        init(kernel, *args, **kwargs)
        stem = FOLDER / "kernels" / str(driver.standin_hash(kernel.asm["cubin"]))
        if "ttir" in kernel.asm and not stem.with_suffix(".sizes").exists():
            write_at_once(stem.with_suffix(".ttir"), kernel.asm["ttir"])
            write_at_once(stem.with_suffix(".sizes"), parameter_sizes(kernel.asm["ttir"]))

    compiler.CompiledKernel.__init__ = init_and_keep


def parameter_sizes(ttir: str) -> str:
    """Returns a digit for each parameter of the kernel: its bytes."""
    header = next(x for x in ttir.splitlines() if "tt.func public" in x)
    parameters = parse_operation(header.strip()).parameters
    return "".join(str(size_of(dtype)) for _, dtype in parameters.values())


def write_at_once(path: Path, text: str) -> None:
    """Another rank may read the file meanwhile."""
    unfinished = path.with_name(f"{path.name}.{os.getpid()}")
    unfinished.write_text(text)
    unfinished.replace(path)


def skip_autotuning(autotuner: ModuleType) -> None:
    """Takes the first configuration that fits: times mean nothing here, and compiling is slow."""
    prune = autotuner.Autotuner.prune_configs

    def fits(tuner, config, kwargs):
        from triton.compiler.errors import CompileTimeAssertionFailure

        options = kwargs | config.all_kwargs() | {"warmup": True}
        try:
            tuner.fn.run(*tuner.nargs.values(), **options)._init_handles()
        except autotuner.OutOfResources, autotuner.PTXASError, CompileTimeAssertionFailure:
            return False  # Triton's autotuner passes over the same failures.
        return True

    def prune_to_one(tuner, kwargs):
        *configs, last = prune(tuner, kwargs)
        return [next((x for x in configs if fits(tuner, x, kwargs)), last)]

    autotuner.Autotuner.prune_configs = prune_to_one


def share_cache(jit: ModuleType) -> None:
    """Compiles each handwritten kernel once. vLLM has a cache for each model, rank and GPU."""
    compile_kernel = jit.JITFunction._do_compile

    def compile_in_shared_cache(*args, **kwargs):
        cache = jit.knobs.cache
        with cache.scope():
            cache.dir = cache.get_triton_dir("cache")
            return compile_kernel(*args, **kwargs)

    jit.JITFunction._do_compile = compile_in_shared_cache
