"""A length limit that the user has not set drops only a few outliers."""

import json
import re
import shutil

import pytest

import rlzoo
from rlzoo.config.assembly.resolve import resolve
from rlzoo.config.composition import compose_config
from rlzoo.config.schema import check_settings
from rlzoo.data.length_limits import check_outliers
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.errors import UserError
from rlzoo.loop.supervised import SFTDataModule
from rlzoo.models.loading import TINY
from rlzoo.models.tokenizer import load_tokenizer

LONG = "Read this. " * 130


def check(short, long, length=1500):
    check_outliers([10] * short + [length] * long, "limit", 1024, 4096, "train", "prompts")


@pytest.mark.parametrize("short, long", [(95, 5), (9, 3), (3, 1)])
def test_few_outliers_are_dropped(short, long):
    check(short, long)
    with pytest.raises(UserError, match="Set datamodule.limit=1536"):
        check(short - 1, long + 1)


def test_no_limit_beyond_the_context_is_suggested():
    with pytest.raises(UserError, match="don't fit the model's context"):
        check(10, 10, length=5000)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Has a model with the defaults of a published one, and data of which half is long."""
    folder = tmp_path_factory.mktemp("long")
    model = shutil.copytree(TINY, folder / "model")
    config = json.loads((model / "config.json").read_text()) | {"max_position_embeddings": 32768}
    del config["rlzoo_defaults"]
    (model / "config.json").write_text(json.dumps(config))
    rows = [{"question": f"{LONG * (i % 2)}{i}?", "answer": "1"} for i in range(24)]
    (folder / "prompts.json").write_text(json.dumps(rows))
    rows = [{"question": f"{i}?", "solution": f"{LONG * 3 * (i % 2)}1"} for i in range(24)]
    (folder / "solutions.json").write_text(json.dumps(rows))
    return folder


def resolved(folder, *overrides, resumed=None, sizes=("responses_per_step=8",)):
    inputs = (f"model={folder / 'model'}", f"data={folder / 'prompts.json'}")
    cfg = compose_config([*inputs, *sizes, *overrides], "train")
    check_settings(cfg)
    return resolve(cfg, resumed=resumed)


@pytest.mark.slow
def test_suggested_prompt_limit_keeps_the_data(folder):
    with pytest.raises(UserError, match="default datamodule.max_prompt_tokens=1024") as error:
        resolved(folder)
    fitted = resolved(folder, re.search(r"Set (\S+)\.", str(error.value))[1])
    assert fitted.data_size.prompts + fitted.data_size.validated == 24


@pytest.mark.slow
def test_chosen_limits_and_resumed_runs_may_drop_prompts(folder):
    resolved(folder, "max_prompt_tokens=1024")
    resolved(folder, resumed=resolved(folder, "on_too_long=drop").config)


@pytest.mark.slow
def test_trainer_is_stopped_too(folder):
    data = rlzoo.RolloutDataModule(str(folder / "prompts.json"), responses_per_step=8)
    with pytest.raises(UserError, match="default datamodule.max_prompt_tokens=1024"):
        data.set_up_for(rlzoo.GRPO(str(folder / "model")))


@pytest.mark.slow
def test_long_solutions_stop_supervised_training(folder):
    sft = ("algo=sft", f"data={folder / 'solutions.json'}", "max_updates=50")
    with pytest.raises(UserError, match="max_response_tokens=3072 is too low") as error:
        resolved(folder, *sft, sizes=())
    resolved(folder, *sft, sizes=[re.search(r"Set (\S+)\.", str(error.value))[1]])
    with pytest.raises(UserError, match="max_response_tokens=3072 is too low"):
        resolved(folder, *sft, sizes=["max_prompt_tokens=64"])


@pytest.mark.slow
@pytest.mark.parametrize("num_long", [1, 6])
def test_supervised_data_module_drops_only_outliers_by_default(folder, num_long):
    corpus = [(f"{i}?", f"{LONG * 3 * (i < num_long)}1") for i in range(12)]
    tokenizer = load_tokenizer(str(folder / "model"))

    def num_examples(**options):
        source = ArithmeticPrompts(num_train=4, num_val=2)
        data = SFTDataModule(source, tokenizer, corpus=corpus, batch_size=2, **options)
        data.setup("fit")
        return len(data.corpus)

    assert num_examples(on_too_long="drop") == 12 - num_long
    assert num_examples(max_response_tokens=3072) == 12 - num_long
    if num_long == 1:
        assert num_examples() == 11
    else:
        with pytest.raises(UserError, match="max_response_tokens=3072 is too low"):
            num_examples()
