"""A translated command has the defaults of TRL and verl, and trains with TRL's gradients."""

import json
import shlex

import pytest
import torch
from lightning import Callback

from rlzoo.config.translation import trl, verl
from rlzoo.engines.base import Response
from rlzoo.engines.transformers.engine import TransformersEngine
from tests.config.translation.printed import message_for, printed_command
from tests.helpers import warm
from tests.oracles import small_run
from tests.oracles.arrays import header, stored

GRADIENTS = []


class FixedResponses(TransformersEngine):
    def sample_responses(self, requests, params, add, follow_ups=None):
        for i, request in enumerate(requests):
            for k in range(len(request.seeds)):
                ids = small_run.response(request.token_ids, k)
                (logprobs,) = self.score([[*request.token_ids, *ids]])
                add(i, k, Response(torch.tensor(ids), logprobs[-len(ids) :], False, 0))


class RecordGradients(Callback):
    """Records each gradient after clipping, as TRL's callback does."""

    def on_train_start(self, trainer, module):
        def record(*_):
            GRADIENTS.append(small_run.flat_gradient(module.policy))

        trainer.optimizers[0].register_step_post_hook(record)


@pytest.mark.parametrize(("name", "library"), [("trl", trl), ("verl", verl)])
def test_assumed_defaults_are_those_of_the_peer(name, library):
    assert header(name)[name].startswith(f"{library.VERSION}.")
    assert header(name)["defaults"] == library.DEFAULTS


@pytest.mark.slow
@pytest.mark.sweep("off_policy")
@pytest.mark.parametrize("case", small_run.CASES)
def test_translated_command_has_the_gradients_of_trl(case, tmp_path, monkeypatch):
    # The fixed responses aren't sampled from the policy, which would otherwise stop the run.
    monkeypatch.setenv("RLZOO_CHECKS", "warn")
    data = tmp_path / "rows.jsonl"
    data.write_text("\n".join(map(json.dumps, small_run.ROWS)))
    settings = small_run.CASES[case] | {
        "model_name_or_path": small_run.save_model(tmp_path / "model"),
        "dataset_name": data,
        "reward_funcs": "tests.oracles.small_run.reward",
    }
    flags = shlex.join(f"--{name}={value}" for name, value in settings.items())
    GRADIENTS.clear()
    warm.passed(
        tmp_path / "run",
        *printed_command(message_for(flags)),
        f"data.val_path={data}",
        f"engine._target_={__name__}.FixedResponses",
        f"+callbacks.gradients._target_={__name__}.RecordGradients",
        small=False,
    )
    expected = stored("trl")[f"run/{case}/gradients"]
    errors = (torch.stack(GRADIENTS) - expected).norm(dim=1) / expected.norm(dim=1)
    print(f"Relative error of each update's gradient: {errors.tolist()}")
    assert expected[-1].norm() < 0.99, "clipping would hide a wrong scale"
    assert errors.max() <= 1e-3
