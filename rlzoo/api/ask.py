"""`rlzoo ask RUN QUESTION...` prints the response of a trained model to each question."""

import argparse
import sys

from rlzoo.config.import_guard import parse_with_untrusted
from rlzoo.errors import UserError
from rlzoo.utils.garbage import large_imports


def main() -> None:
    parser = argparse.ArgumentParser(prog="rlzoo ask", description=__doc__)
    parser.add_argument("run", help="a run directory")
    parser.add_argument("questions", nargs="+", metavar="question")
    parser.add_argument(
        "--image",
        action="append",
        metavar="FILE",
        help=("an image to include with each question; can be repeated"),
    )
    arguments = parse_with_untrusted(parser, sys.argv[1:])
    # Imported only after the arguments are checked, since these imports take seconds.
    with large_imports():
        from transformers.utils.logging import disable_progress_bar

        from rlzoo.api.trained_run import TrainedRun

    disable_progress_bar()
    try:
        run = TrainedRun(arguments.run, untrusted=arguments.untrusted, stored=arguments.repeated)
        for response in run.generate(arguments.questions, images=arguments.image):
            print(response)
    except UserError as error:
        sys.exit(f"rlzoo: {error}")


if __name__ == "__main__":
    main()
