"""Prints, as CSV, what `check_algorithm` and `explain_algorithm` show for each class."""

import argparse
import csv
import re
import sys
import warnings

from experiments.subclass_checks.cases import KINDS, RIGHT_FORMS
from rlzoo.testing import LawWarning, UncheckedWarning, check_algorithm, explain_algorithm

CLASSES = {cls.__name__: cls for cls in KINDS}
COLUMNS = ["class", "kind", "fails", "warns", "unchecked"]
COLUMNS += ["right_form", "changed_rows", "first_changed_row", "shown_by"]


def named_laws(messages: str, prefix: str = "") -> str:
    """Returns the laws that begin the lines of the check's messages."""
    laws = re.findall(rf"^- {prefix}(\w+)[ .]", messages, re.MULTILINE)
    return " ".join(dict.fromkeys(laws))


def check(cls: type) -> dict[str, str]:
    """Returns the laws that a class fails, those that warn, and those that stay undecided."""
    failure = ""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            check_algorithm(cls)
        except AssertionError as error:
            failure = str(error)
    kinds = (LawWarning, UncheckedWarning)
    warned = "\n".join(str(x.message) for x in caught if issubclass(x.category, kinds))
    return {
        "fails": named_laws(failure),
        "warns": named_laws(warned),
        "unchecked": named_laws(f"{failure}\n{warned}", prefix="unchecked: "),
    }


def measure(cls: type) -> dict[str, object]:
    verdicts = check(cls)
    row: dict[str, object] = {"class": cls.__name__, "kind": KINDS[cls], **verdicts}
    if cls not in RIGHT_FORMS:
        return row
    differences = explain_algorithm(cls, beside=RIGHT_FORMS[cls]).differences
    signs = {"failure": verdicts["fails"], "warning": verdicts["warns"], "table": differences}
    return row | {
        "right_form": RIGHT_FORMS[cls].__name__,
        "changed_rows": len(differences),
        "first_changed_row": ": ".join(differences[0]) if differences else "",
        "shown_by": " ".join(name for name, sign in signs.items() if sign) or "neither",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="the classes to check; all by default")
    names = parser.parse_args().names or list(CLASSES)
    if unknown := [name for name in names if name not in CLASSES]:
        parser.error(f"unknown: {', '.join(unknown)}. Choose from {', '.join(CLASSES)}")
    writer = csv.DictWriter(sys.stdout, COLUMNS, lineterminator="\n")
    writer.writeheader()
    for name in names:
        writer.writerow(measure(CLASSES[name]))
        sys.stdout.flush()


if __name__ == "__main__":
    main()
