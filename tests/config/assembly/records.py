"""The records that the three ways in and a study make of a run, without training."""

import pytest
from lightning import Callback

from rlzoo.config.assembly.resolve import resolve
from rlzoo.config.choices import algorithm_choice
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.records import command_record
from rlzoo.config.schema import check_settings
from rlzoo.records.comparison import compare
from rlzoo.records.effects import ALLOW, Caller
from rlzoo.records.record import Record
from tests.helpers import warm
from tests.lightning_table.programs import make_trainer


class Recorded(Exception):
    pass


class StopsWithRecord(Callback):
    def on_fit_start(self, trainer, pl_module):
        raise Recorded(pl_module.loop.state_dict()["record"])


def trainer_record(folder, algo, data, *callbacks, **arguments):
    arguments = {"gradient_clip_val": 1.0} | arguments
    trainer = make_trainer(folder, StopsWithRecord(), *callbacks, **arguments)
    with warm.process_kept(), pytest.raises(Recorded) as stop:
        trainer.fit(algo, datamodule=data)
    return Record.from_dict(stop.value.args[0])


def resolve_command(algo, *overrides, **settings):
    """Overrides are as on the command line, and settings as in `rlzoo.train`."""
    settings = algorithm_choice(algo) | {"run_dir": "unused"} | settings
    with configured_by(overrides, settings) as cfg:
        check_settings(cfg)
        return resolve(cfg)


def record_of(resolved):
    return command_record(resolved.config, resolved.algo)


def noticed(old, new, caller=Caller.EXACT):
    """The differences that a caller warns of or refuses."""
    return [str(x) for x in compare(old, new) if x.action(caller) is not ALLOW]
