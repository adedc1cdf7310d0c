"""Imports optional packages, and says how to install those that are missing."""

from importlib import import_module, metadata
from typing import Any

from packaging.requirements import Requirement

from rlzoo.errors import UserError


def install_command(extra: str) -> str:
    """Returns the pip command that installs the packages of an optional feature.

    The command lists the packages themselves. pip cannot find rlzoo by name, since it is installed
    from a checkout or a git URL.

    Args:
        extra: a key of `options.extras_require` in setup.cfg, such as "peft".
    """
    packages = extra_packages(extra)
    # Without DS_IGNORE_CUDA_DETECTION, DeepSpeed's setup.py fails on a machine that has a GPU but
    # no nvcc.
    variable = "DS_IGNORE_CUDA_DETECTION=1 " if extra in ("deepspeed", "train") else ""
    # The packages of the pip extra are unknown if rlzoo is not installed, or if the checkout is
    # newer than the installation.
    if not packages:
        return f"{variable}pip install -e '.[{extra}]'"
    return f"{variable}pip install {' '.join(packages)}"


def extra_packages(extra: str) -> list[str]:
    """Lists the requirements of one of rlzoo's pip extras, quoted for the shell.

    The list includes the requirements of nested extras.
    """
    try:
        requirements = metadata.requires("rlzoo-llm") or []
    except metadata.PackageNotFoundError:
        return []
    packages = []
    for requirement in map(Requirement, requirements):
        marker = requirement.marker
        if not marker or not marker.evaluate({"extra": extra}) or marker.evaluate({"extra": ""}):
            continue
        requirement.marker = None
        if requirement.name == "rlzoo-llm":
            packages += [x for name in sorted(requirement.extras) for x in extra_packages(name)]
        else:
            packages.append(f"'{requirement}'")
    return list(dict.fromkeys(packages))


def import_optional(module: str, extra: str, purpose: str) -> Any:
    """Imports a module of an optional package.

    Args:
        extra: see `install_command`.
        purpose: what needs the package; the start of the error message.

    Raises:
        UserError: the package is not installed.
    """
    try:
        return import_module(module)
    except ImportError as error:
        raise UserError(
            f"{purpose} needs {module.partition('.')[0]}, which is not installed ({error})."
            f" Install it: {install_command(extra)}"
        ) from error
