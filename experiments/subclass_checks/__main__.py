"""Prints the verdict of `check_algorithm` on the classes of this study."""

import argparse

from experiments.subclass_checks import methods, mistakes
from rlzoo.testing import check_algorithm

CLASSES = {
    name: value
    for module in (mistakes, methods)
    for name, value in vars(module).items()
    if isinstance(value, type) and value.__module__ == module.__name__
}


def verdict(cls: type) -> str:
    try:
        unchecked = check_algorithm(cls)
    except AssertionError as error:
        return f"fails\n{error}"
    except Exception as error:  # the other classes should still get a verdict
        return f"crashes\n{error!r}"
    return f"passes; unchecked: {unchecked}" if unchecked else "passes"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="the classes to check; all by default")
    names = parser.parse_args().names or list(CLASSES)
    if unknown := [name for name in names if name not in CLASSES]:
        parser.error(f"unknown: {', '.join(unknown)}. Choose from {', '.join(CLASSES)}")
    for name in names:
        cls = CLASSES[name]
        kind = "mistake" if cls.__module__ == mistakes.__name__ else "method"
        print(f"{name} ({kind}): {verdict(cls)}", flush=True)


if __name__ == "__main__":
    main()
