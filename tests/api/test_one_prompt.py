"""A policy is asked in the same tokens wherever a prompt is made."""

import datetime
import json
from functools import partial

import pytest
import yaml
from lightning import Trainer
from transformers import AutoModelForCausalLM, AutoTokenizer

import rlzoo
from rlzoo.algos import GRPO
from rlzoo.callbacks.export import Export
from rlzoo.config.assembly.templates import choose_template
from rlzoo.config.python_overrides import configured_by
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.datamodule import RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.export import export
from rlzoo.loop.supervised import SFTDataModule
from rlzoo.loop.supervised import data as supervised_data
from rlzoo.models.paths import model_directory
from rlzoo.models.policy import load_policy
from rlzoo.models.saving import write_template
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.models.trained_template import trained_template
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.utils.targets import build
from tests.evaluation.evaluations import passed
from tests.helpers import warm
from tests.helpers.other_model import make_other_model, make_random_smollm, on_date

pytestmark = pytest.mark.slow

QUESTION = "What is 12 + 30?"
ROWS = [
    {"question": f"What is {a} + 30?", "answer": str(a + 30), "solution": f"\\boxed{{{a + 30}}}"}
    for a in (12, 13)
]
BOXED = {
    "system": "Please reason step by step, and put your final answer within \\boxed{}.",
    "user_suffix": " Let's think step by step and output the final answer within \\boxed{}.",
}
TEXTS = {"system": "Half is ${1 \\over 2}$.", "user_prefix": "Add: ", "user_suffix": ""}
NO_THINKING = {"arguments": {"enable_thinking": False}}
ALL_KEYS = TEXTS | NO_THINKING | {"date": "2025-03-01"}
RAW = {"user_prefix": "Q: ", "user_suffix": "\nA:", "system": None, "apply_chat_template": False}
SIZES = {
    "prompts_per_epoch": 2,
    "responses_per_prompt": 2,
    "responses_per_step": 4,
    "val_responses": 1,
    "max_response_tokens": 2,
    "engine": "transformers",
}
COMMON = {"num_threads": 1, "logger": "csv", "report": False}
RL = COMMON | SIZES | {"sampler": "uniform", "max_responses": 4, "updates": 1}
SFT = COMMON | {"algo": "sft", "batch_size": 2, "updates_per_step": 1, "max_updates": 1}
MODELS = {"tiny": lambda folder: "tiny", "other": make_other_model, "smollm": make_random_smollm}


def length(completions, **kwargs):
    return [float(len(text)) for text in completions]


@pytest.fixture(autouse=True)
def process_kept():
    with warm.process_kept():
        yield


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    return make_other_model(tmp_path_factory.mktemp("other"))


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    return str(path)


@pytest.fixture
def asked(monkeypatch):
    """The tokens of each prompt for QUESTION that is generated from, by stream or suite."""
    found = {}
    request = RolloutGenerator.request

    def record(self, prompts, budgets, stream, *arguments, **options):
        for prompt in prompts:
            if prompt.question == QUESTION:
                found["suite" if prompt.id.startswith("file/") else stream] = [*prompt.token_ids]
        return request(self, prompts, budgets, stream, *arguments, **options)

    monkeypatch.setattr(RolloutGenerator, "request", record)
    return found


@pytest.fixture
def supervised_prompts(monkeypatch):
    """The tokens of the prompts of all supervised batches."""
    found = []
    collate = supervised_data.collate

    def record(rows, *arguments):
        found.extend([*row.prompt_ids] for row in rows)
        return collate(rows, *arguments)

    monkeypatch.setattr(supervised_data, "collate", record)
    return found


def expected_ids(model, template):
    """The tokens of QUESTION as transformers alone renders them."""
    tokenizer = AutoTokenizer.from_pretrained(model_directory(model))
    text = template.get("user_prefix", "") + QUESTION + template.get("user_suffix", "")
    if not template.get("apply_chat_template", True):
        return tokenizer(text)["input_ids"]
    turns = [{"role": "system", "content": template["system"]}] if template.get("system") else []
    date = datetime.date.fromisoformat(template.get("date", "2024-07-26"))
    with on_date(date):
        return tokenizer.apply_chat_template(
            [*turns, {"role": "user", "content": text}],
            add_generation_prompt=True,
            **template.get("arguments", {}),
        )["input_ids"]


def train(run_dir, file, *overrides, template=None, **settings):
    base = SFT if settings.get("algo") == "sft" else RL | {"reward": length}
    data = {"data": file, "data.val_path": file, "on_overlap": "warn"}
    for key, value in (template or {}).items():
        data[f"data.template.{key}"] = value
    return rlzoo.train(*overrides, run_dir=str(run_dir), **(base | data | settings))


def evaluate(run_dir, model, file, *overrides):
    suite = ["eval=file", f"eval.file.path={file}", "k=1", "max_response_tokens=2"]
    common = [f"run_dir={run_dir}", "engine=transformers", "num_threads=1"]
    passed(f"model={model}", *suite, *common, *overrides)


def generated_from(run):
    read = []
    layer = run.model.get_input_embeddings()
    layer.register_forward_pre_hook(lambda _, ids: read.append(ids[0][0].tolist()))
    run.generate(QUESTION, max_new_tokens=1)
    return read[0]


def fit(algo, file, folder, callbacks=(), **settings):
    data = RolloutDataModule(
        file, reward=length, val_path=file, on_overlap="warn", **SIZES, **settings
    )
    trainer = Trainer(
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        default_root_dir=folder,
        callbacks=[*callbacks],
    )
    trainer.fit(algo, datamodule=data)
    return trainer


@pytest.mark.sweep("other-all")
@pytest.mark.parametrize(
    "name, given, result",
    [
        pytest.param("other", ALL_KEYS, ALL_KEYS, id="other-all"),
        pytest.param("other", {}, BOXED, id="other-default"),
        pytest.param("other", RAW, RAW, id="other-raw"),
        pytest.param("tiny", {}, {}, id="tiny-default"),
        pytest.param("tiny", TEXTS, TEXTS, id="tiny-texts"),
        pytest.param("smollm", {"system": "Be brief."}, BOXED | {"system": "Be brief."}, id="smol"),
    ],
)
def test_a_question_has_the_same_tokens_everywhere(
    name, given, result, file, asked, supervised_prompts, tmp_path
):
    model = MODELS[name](tmp_path / "model")
    expected = expected_ids(model, result)

    def check(*streams):
        assert asked == dict.fromkeys(streams, expected)
        asked.clear()

    start = train(tmp_path / "sft", file, algo="sft", model=model, template=given)
    assert supervised_prompts.count(expected) == len(supervised_prompts) / 2 > 0
    run = train(tmp_path / "rl", file, "eval=file", f"eval.file.path={file}", model=start)
    check("train", "val", "suite")
    assert generated_from(run) == expected
    evaluate(tmp_path / "evaluation", run.path, file)
    check("suite")

    algo = GRPO(run.policy_path, updates=1)
    checkpoint = tmp_path / "last.ckpt"
    fit(algo, file, tmp_path).save_checkpoint(checkpoint)
    check("train", "val")
    algo.save_pretrained(tmp_path / "saved")
    evaluate(tmp_path / "of_saved", tmp_path / "saved", file)
    check("suite")
    fit(GRPO.load_from_checkpoint(checkpoint, policy=model), file, tmp_path)
    check("train", "val")
    train(tmp_path / "later", file, model=model, init_from=str(checkpoint))
    check("train", "val")


def test_the_template_of_a_trainer_is_in_all_that_it_writes(other, file, asked, tmp_path):
    callback = Export(tmp_path, load_tokenizer(other))
    trainer = fit(GRPO(other, updates=1), file, tmp_path, [callback], **TEXTS)
    checkpoint = tmp_path / "last.ckpt"
    trainer.save_checkpoint(checkpoint)
    export(checkpoint, tmp_path / "exported")
    GRPO(tmp_path / "policy").save_pretrained(tmp_path / "untrained")
    policies = (
        tmp_path / "policy",
        tmp_path / "exported",
        tmp_path / "untrained",
        AutoModelForCausalLM.from_pretrained(tmp_path / "policy"),
        partial(load_policy, other, init_from=str(checkpoint)),
    )
    for policy in policies:
        asked.clear()
        fit(GRPO(policy, updates=1), file, tmp_path)
        assert asked["train"] == expected_ids(other, TEXTS), policy


def test_later_runs_take_the_template_of_an_earlier_one(other, file, asked, tmp_path):
    first = train(tmp_path / "first", file, model=other, template=ALL_KEYS)
    expected = expected_ids(other, ALL_KEYS)
    checkpoint = str(first.path / "checkpoints" / "last.ckpt")
    for name, settings in {
        "loaded": {"model": first.model},
        "weights": {"model": other, "init_from": checkpoint},
    }.items():
        asked.clear()
        train(tmp_path / name, file, **settings)
        assert asked["train"] == expected, name
    evaluate(tmp_path / "evaluation", checkpoint, file)
    assert asked["suite"] == expected
    with configured_by([], {"model": other, "replay": str(first.path / "rollouts")}) as cfg:
        choose_template(cfg, None)
    assert (cfg.data.template.user_prefix, cfg.data.template.date) == ("Add: ", "2025-03-01")


def test_system_reaches_prompts_without_answers(other, asked, tmp_path):
    """It does so even if it equals the default, which such prompts do not get."""
    system = BOXED["system"]
    topics = tmp_path / "topics.jsonl"
    topics.write_text("".join(json.dumps({"question": row["question"]}) + "\n" for row in ROWS))
    run = train(tmp_path / "run", str(topics), model=other, system=system)
    assert asked["train"] == generated_from(run) == expected_ids(other, {"system": system})


def test_a_suite_is_asked_as_the_validation(other, file, asked, tmp_path):
    suite = ["eval=file", f"eval.file.path={file}"]
    train(tmp_path / "run", file, *suite, model=other, template=NO_THINKING)
    assert asked["suite"] == asked["val"]


def test_a_suite_with_its_own_template_says_so(other, file, asked, tmp_path, caplog):
    own = "data/template@eval.file.data.template=number"
    run = train(tmp_path / "run", file, "eval=file", f"eval.file.path={file}", own, model=other)
    evaluate(tmp_path / "evaluation", run.policy_path, file, "template=number")
    assert asked["suite"] == expected_ids(other, {"system": "Reply with the number only."})
    assert caplog.text.count("file: the prompt template has system='Reply with the number") == 2


def test_a_run_on_chats_alone_answers_a_question(other, tmp_path):
    chats = tmp_path / "chats.jsonl"
    rows = ({"prompt": [{"role": "user", "content": row["question"]}]} for row in ROWS)
    chats.write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = train(tmp_path / "run", str(chats), "data/template=chat", model=other)
    assert generated_from(run) == expected_ids(other, {})


def test_supervised_examples_count_as_questions_with_a_solution(other, file):
    template = PromptTemplate(**BOXED, only_with_answer=True)
    data = SFTDataModule(FilePrompts(file, template=template), load_tokenizer(other))
    (row,) = data.encode((QUESTION, "42"))
    assert [*row.prompt_ids] == expected_ids(other, BOXED)


# --- the settings alone


def chosen(*overrides, resumed=None, **settings):
    with configured_by(overrides, settings) as cfg:
        choose_template(cfg, resumed)
    return cfg


def policy_with(folder, template):
    (folder / "config.json").write_text("{}")
    settings = {"data": {"template": template}, "datamodule": {}}
    (folder / "rlzoo_config.yaml").write_text(yaml.safe_dump(settings))
    return f"model={folder}"


def test_a_setting_replaces_one_key_of_the_policys_template(tmp_path, caplog):
    model = policy_with(tmp_path, ALL_KEYS | {"user_suffix": " Go."})
    cfg = chosen(model, "eval=[arithmetic,reasoning_gym,math500]", "user_prefix=''")
    for template in (cfg.data.template, *(suite.data.template for suite in cfg.eval.values())):
        assert (template.user_prefix, template.user_suffix) == ("", " Go.")
        assert (template.arguments, template.date) == ({"enable_thinking": False}, "2025-03-01")
    assert "has user_prefix=''; the model was trained with 'Add: '." in caplog.text


def test_files_of_a_model_choose_no_reference(tmp_path):
    cfg = chosen(policy_with(tmp_path, {"system": "${seed}"}))
    assert PromptTemplate(cfg.data.template.system).system == "${seed}"


class Shouting(PromptTemplate):
    pass


@pytest.mark.parametrize("is_saved_again", [False, True])
def test_user_chooses_the_class_of_a_policy_with_a_custom_template(tmp_path, is_saved_again):
    name = f"{__name__}.Shouting"
    model = policy_with(tmp_path, {"_target_": name, "system": "Hi."})
    if is_saved_again:
        write_template(tmp_path, trained_template(str(tmp_path)))
    with pytest.raises(UserError, match=f"set data.template._target_={name}"):
        chosen(model)
    cfg = chosen(model, f"data.template._target_={name}", "eval=[arithmetic]")
    assert cfg.data.template.system == "Hi."
    assert isinstance(build(cfg.eval.arithmetic.data.template), Shouting)
    assert chosen(model, "template=plain").data.template.system is None


def test_auto_has_the_texts_of_qwen_boxed(other, file):
    data = (f"model={other}", f"data={file}")
    assert chosen(*data).data.template == chosen(*data, "data/template=qwen_boxed").data.template


def test_a_released_run_resumes_with_the_prompts_that_it_had(other, file):
    auto = BOXED | {"only_with_answer": True}  # as its checkpoints record it
    suite = {"data": {"template": auto}}
    run = (f"model={other}", f"data={file}")
    before = {"data": {"template": auto | {"system": "Be brief."}}, "eval": {"file": suite}}
    cfg = chosen(*run, "eval=file", "system='Be brief.'", resumed=before)
    assert (cfg.data.template.system, cfg.data.template.only_with_answer) == ("Be brief.", True)
    assert cfg.eval.file.data.template.system == BOXED["system"]
