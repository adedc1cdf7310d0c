"""`rlzoo bench vllm_families`: whole runs with `engine=vllm` for every model family.

A small random model of each family trains in float32 for two rollout steps, in full and then with
LoRA in the same process. The family is equal if the log-probs of vLLM and of the trainer agree on
every sampled token. With `--write docs`, the results go into the column `engine=vllm` of
architectures.csv and vision_families.csv.
"""

import argparse
import csv
import json
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from rlzoo.errors import UserError, one_line
from rlzoo_bench.families._torchvision import enable_torchvision

LIMIT = 1e-3  # nats, of any token
SECONDS = 900  # for the runs of one family
COLUMN = "engine=vllm"
TABLES = {False: "architectures.csv", True: "vision_families.csv"}  # by `Case.images`
IMAGES = "+images"  # ends the name of a case with images


class Case(NamedTuple):
    family: str
    images: bool = False

    @property
    def name(self) -> str:
        return self.family + (IMAGES if self.images else "")


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench vllm_families")
    about = f"model types of transformers, such as olmo3 or gemma3{IMAGES}; all by default"
    parser.add_argument("families", nargs="*", help=about)
    parser.add_argument("--write", type=Path, metavar="FOLDER", help="that has the two tables")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for models, runs and logs")
    parser.add_argument("--server", action="store_true", help="with engine=vllm_server")
    arguments = parser.parse_args(argv)
    if arguments.server and arguments.write:
        raise UserError("--write is for the results of engine=vllm. Remove it, or --server.")
    import_libraries()
    cases = {case.name: case for case in all_cases()}
    if unknown := sorted(set(arguments.families) - set(cases)):
        raise UserError(f"rlzoo has no model family {', '.join(unknown)}.")
    results = {}
    with tempfile.TemporaryDirectory() as temporary:
        for name in arguments.families or cases:
            folder = Path(arguments.keep or temporary, name)
            results[cases[name]] = try_family(cases[name], arguments.server, folder)
            print(f"{name}: {results[cases[name]]}", flush=True)
    if arguments.write:
        write_columns(arguments.write, results)
    print(json.dumps(Counter(result.partition(":")[0] for result in results.values())))
    if failed := [case.name for case, result in results.items() if result.startswith("error")]:
        sys.exit(f"These families fail for no known reason: {', '.join(failed)}")


def import_libraries() -> None:
    """Imports what all runs need, once for all processes that are forked."""
    enable_torchvision()
    from rlzoo.engines.vllm.base import import_vllm, isolated

    with tempfile.NamedTemporaryFile() as log, isolated(Path(log.name)):
        import_vllm(Path(log.name))
        import peft  # noqa: F401
        import vllm.entrypoints.llm  # noqa: F401
        import vllm.v1.worker.gpu_model_runner  # noqa: F401
        import vllm.v1.worker.gpu_worker  # noqa: F401
        from vllm.model_executor.models import registry

        import rlzoo.launch.training  # noqa: F401
        import rlzoo_bench.families._cpu_stand_ins  # noqa: F401
        import rlzoo_bench.families._vllm_runs  # noqa: F401
        from rlzoo.utils.private_names import set_private

    # vLLM inspects each model class in a new process, which takes long and has no torchvision.
    set_private(registry, "_run_in_subprocess", lambda function: function(), "vLLM")


def all_cases() -> list[Case]:
    from rlzoo.models import images
    from rlzoo_bench.families._tiny_models import families

    return [*map(Case, families()), *(Case(family, images=True) for family in images.FAMILIES)]


def try_family(case: Case, server: bool, folder: Path) -> str:
    """The entry of a family in its table. It has a process of its own, since vLLM may end it."""
    from rlzoo_bench.families._vllm_results import explain_failure, is_in_vllm
    from rlzoo_bench.helpers._vllm_server import PROCESSES

    if not case.images and not is_in_vllm(case.family):
        return "not in vLLM"
    folder.mkdir(parents=True)
    process = PROCESSES.Process(target=run_family, args=(case, server, folder))
    process.start()
    process.join(SECONDS)
    process.kill()
    process.join()
    if not (folder / "result").is_file():
        return explain_failure(case.family, f"the process ended with status {process.exitcode}")
    result = json.loads((folder / "result").read_text())
    if "error" in result:
        return explain_failure(case.family, result["error"])
    if not result["gap"] <= LIMIT:
        return explain_failure(case.family, f"log-probs differ by {result['gap']:.2g} nats")
    notes = (f"; on a CPU only with a stand-in for {name}" for name in result["stand_ins"])
    return f"equal: {result['gap']:.0e} nats{''.join(notes)}"


def run_family(case: Case, server: bool, folder: Path) -> None:
    """Writes the largest difference, or the error, to the file `result`."""
    import_libraries()
    from rlzoo.engines.vllm.base import redirected
    from rlzoo_bench.families._cpu_stand_ins import cpu_stand_ins
    from rlzoo_bench.families._vllm_runs import family_gap

    with redirected(folder / "output.log"), cpu_stand_ins() as stand_ins:
        try:
            gap = family_gap(case.family, case.images, server, folder)
            result = {"gap": gap, "stand_ins": sorted(stand_ins)}
        except Exception as error:
            traceback.print_exc()
            result = {"error": f"{type(error).__name__}: {one_line(error)}"}
    (folder / "result").write_text(json.dumps(result).replace(f"{folder}/", ""))


def write_columns(folder: Path, results: Mapping[Case, str]) -> None:
    """Sets the entries of these cases in the tables, and keeps all others."""
    for images, name in TABLES.items():
        with (folder / name).open() as file:
            rows = list(csv.DictReader(file))
        for row in rows:
            row[COLUMN] = results.get(Case(row["family"], images), row.get(COLUMN, ""))
        with (folder / name).open("w") as file:
            writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
            writer.writeheader()
            writer.writerows(rows)
