"""`rlzoo ask RUN QUESTION...` prints the response of a trained model to each question."""

import argparse
import sys

from transformers.utils.logging import disable_progress_bar

from rlzoo.api.trained_run import TrainedRun
from rlzoo.errors import UserError


def main() -> None:
    parser = argparse.ArgumentParser(prog="rlzoo ask", description=__doc__)
    parser.add_argument("run", help="a run directory")
    parser.add_argument("questions", nargs="+", metavar="question")
    arguments = parser.parse_args()
    disable_progress_bar()
    try:
        for response in TrainedRun(arguments.run).generate(arguments.questions):
            print(response)
    except UserError as error:
        sys.exit(f"rlzoo: {error}")


if __name__ == "__main__":
    main()
