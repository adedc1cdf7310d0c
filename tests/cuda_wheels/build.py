"""Builds the stand-in for the CUDA wheels of the Python that runs this file.

    VENV/bin/python tests/cuda_wheels/build.py FOLDER

FOLDER gets libstandin.so from driver/, libvalues.so from values/aten.cpp, and libraries with
NVIDIA's names, whose functions jump into libstandin.so. Only what has changed is built again, and
processes that use FOLDER meanwhile are not disturbed.
"""

import fcntl
import hashlib
import re
import subprocess
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

HERE = Path(__file__).absolute().parent
PACKAGES = Path(sysconfig.get_path("purelib"))
CUDA_HEADERS = PACKAGES / "nvidia/cu13/include"
NCCL_HEADERS = PACKAGES / "nvidia/nccl/include"

# The wheels ask for the symbols of these with a version, which is the name of the file.
VERSIONED_LIBRARIES = ("libcudart.so.13", "libcublas.so.13", "libcublasLt.so.13")
NCCL = "libnccl.so.2"
DRIVER = "libcuda.so.1"
NVML = "libnvidia-ml.so.1"

PRODUCT = re.compile(r"cublas.*([gG]emm|[gG]emv|[dD]ot|LtMatmul$)")


def main(folder: Path) -> None:
    (folder / "kernels").mkdir(parents=True, exist_ok=True)
    driver_sources = sorted((HERE / "driver").iterdir())
    values_sources = [HERE / "values/aten.cpp", HERE / "driver/standin.h"]
    steps = [
        (build_driver, driver_sources),
        (build_nvidia_libraries, driver_sources),
        (build_values, values_sources),
    ]
    with open(folder / "build.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        versions = wheel_versions()
        for build, sources in steps:
            stamp = folder / f"{build.__name__}.stamp"
            expected = fingerprint([Path(__file__), *sources], versions)
            if not stamp.exists() or stamp.read_text() != expected:
                build(folder)
                stamp.write_text(expected)


def wheel_versions() -> str:
    names = ("torch", "nvidia-cuda-runtime", "nvidia-cublas", "nvidia-nccl-cu13", "nvidia-ml-py")
    return " ".join(metadata.version(name) for name in names)


def fingerprint(sources: list[Path], versions: str) -> str:
    contents = b"".join(path.read_bytes() for path in sources)
    return hashlib.sha256(contents + versions.encode()).hexdigest()


def compile_library(target: Path, language: str, source: str, options: list[str]) -> None:
    """Compiles the text `source`, and replaces `target` in one step."""
    unfinished = target.with_name(f"{target.name}.unfinished")
    compiler = "g++" if language == "c++" else "gcc"
    command = [compiler, "-x", language, "-", "-shared", "-fPIC", "-o", str(unfinished)]
    command += [f"-L{target.parent}", f"-Wl,-soname,{target.name},-rpath,$ORIGIN", *options]
    subprocess.run(command, input=source, text=True, check=True)
    unfinished.replace(target)


def compile_cpp(target: Path, files: list[Path], options: list[str]) -> None:
    # As one translation unit, so that the headers are parsed once.
    source = "".join(f'#include "{path}"\n' for path in files)
    compile_library(target, "c++", source, ["-std=c++20", "-O1", *options])


def build_driver(folder: Path) -> None:
    files = sorted((HERE / "driver").glob("*.cpp"))
    options = ["-Wall", f"-isystem{CUDA_HEADERS}", f"-isystem{NCCL_HEADERS}"]
    compile_cpp(folder / "libstandin.so", files, options)


def build_values(folder: Path) -> None:
    torch = PACKAGES / "torch"
    options = ["-DNDEBUG", f"-I{torch}/include", f"-L{torch}/lib"]
    options += ["-lc10", "-ltorch_cpu", "-lstandin"]
    compile_cpp(folder / "libvalues.so", [HERE / "values/aten.cpp"], options)


# --- libraries with NVIDIA's names ---------------------------------------------------------------


def build_nvidia_libraries(folder: Path) -> None:
    implemented = exported_functions(folder / "libstandin.so")
    for library in (*VERSIONED_LIBRARIES, NCCL, DRIVER, NVML):
        functions = [assemble(name, implemented) for name in sorted(functions_of(library))]
        source = "\n".join(['.section .note.GNU-stack,"",@progbits', ".text", *functions, ""])
        options = ["-lstandin"]
        if library in VERSIONED_LIBRARIES:
            options.append("-Wl,--default-symver")
        compile_library(folder / library, "assembler", source, options)


def functions_of(library: str) -> set[str]:
    """The names that NVIDIA's `library` exports. The driver's two libraries are in no wheel."""
    if library == DRIVER:
        names = re.findall(r"\bcu[A-Z]\w+", (CUDA_HEADERS / "cuda.h").read_text())
        return {*names, "cuProfilerStart", "cuProfilerStop"}
    if library == NVML:
        names = re.findall(r'"(nvml[A-Z]\w+)"', (PACKAGES / "pynvml.py").read_text())
        return {*names, *map(without_version, names), "nvmlInit_v2"}
    return exported_functions(next((PACKAGES / "nvidia").rglob(library)))


def exported_functions(library: Path) -> set[str]:
    table = subprocess.check_output(["nm", "--dynamic", "--defined-only", library], text=True)
    return set(re.findall(r" [TW] (\w+)", table)) - {"_init", "_fini"}


def without_version(name: str) -> str:
    return re.sub(r"_v\d$", "", name)


def assemble(name: str, implemented: set[str]) -> str:
    """The function `name` in assembly, where a jump passes on arguments of any type."""
    lines = [f".globl {name}", f".type {name}, @function", f"{name}:"]
    # These suffixes mark the variants with a default stream for each thread.
    plain_name = re.sub(r"_pt(sz|ds)$", "", name)
    for candidate in (plain_name, without_version(plain_name)):
        if f"standin_{candidate}" in implemented:
            return "\n".join([*lines, f"jmp standin_{candidate}@PLT"])
    # The fallback gets the name as its first argument.
    lines += ["lea 1f(%rip), %rdi", f"jmp {fallback(name)}@PLT", f'1: .asciz "{name}"']
    return "\n".join(lines)


def fallback(name: str) -> str:
    if PRODUCT.match(name):
        return "standin_product"
    if name.startswith("nvml"):
        return "standin_missing_nvml_function"
    return "standin_missing_function"


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
