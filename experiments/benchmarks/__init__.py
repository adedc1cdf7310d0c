"""The benchmarks of `rlzoo bench NAME`, in folders by subject. This package is `rlzoo_bench`.

A module whose name has no leading underscore is a benchmark, with a function `main(argv)`. It
reads `argv` with argparse; `_arguments.py` runs that parser before the module is imported.
"""

from pathlib import Path

import rlzoo

ROOT = Path(rlzoo.__file__).parents[1]  # the checkout, or the folder that a wheel was installed to
