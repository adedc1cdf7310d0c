"""Whole runs with images: on the command line, in rlzoo.train and in a Trainer."""

import csv
import functools
import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import lightning
import pyarrow.parquet
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForImageTextToText, AutoProcessor

import rlzoo
from rlzoo.data.vision.tower import Tower, tower_of
from rlzoo.engines.transformers import decoding
from rlzoo.evaluation.report.responses import rollout_data
from rlzoo.evaluation.report.runs import read_run
from rlzoo.export import export
from rlzoo_bench.families._tiny_image_models import noise, save_model, write_rows
from tests.data.vision.image_models import odd_bytes
from tests.helpers import forked, warm

pytestmark = pytest.mark.slow

SIZES = {"prompts_per_epoch": 8, "responses_per_prompt": 4, "responses_per_step": 16}
SIZES |= {"max_response_tokens": 4, "val_responses": 1}
RUN = (
    *(f"datamodule.{name}={value}" for name, value in SIZES.items()),
    *("num_threads=1", "sampler=uniform", "logger=csv", "val_every=0", "data/template=plain"),
    *(
        "reward=tests.data.vision.image_models.odd_bytes",
        "lr=1e-3",
        "algo.scheduler.num_warmup_steps=0",
    ),
)
ONE_STEP = "limits.max_responses=16"
TWO_STEPS = ("limits.max_responses=32", "algo.updates=2")
NO_VALIDATION = "callbacks.validation=null"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return functools.cache(lambda family: save_model(family, tmp_path_factory.mktemp(family)))


@pytest.fixture(scope="module")
def rows(tmp_path_factory):
    return write_rows(tmp_path_factory.mktemp("rows"))


@pytest.fixture
def encoded(monkeypatch):
    """The digest of each image that a tower encodes."""
    digests = []
    encode = Tower.encode

    def recording(self, file, images):
        digests.append(file.digest)
        return encode(self, file, images)

    monkeypatch.setattr(Tower, "encode", recording)
    return digests


def train(run_dir, model, data, *overrides):
    return warm.passed(run_dir, f"model={model}", f"data={data}", *RUN, *overrides, small=False)


def column(run_dir, name):
    with (run_dir / "metrics.csv").open() as file:
        return [float(row[name]) for row in csv.DictReader(file) if row[name]]


def weights(run_dir):
    return load_file(run_dir / "policy" / "model.safetensors")


@pytest.fixture(scope="module")
def qwen_run(saved, rows, tmp_path_factory):
    """Two steps of a family that has its tower only in a run with images."""
    run_dir = tmp_path_factory.mktemp("run")
    train(run_dir, saved("qwen3_5"), rows, *TWO_STEPS)
    return run_dir


def test_run_trains_the_language_model_alone(qwen_run, saved):
    assert max(column(qwen_run, "logprob_gap/max")) < 1e-4
    before, after = (
        AutoModelForImageTextToText.from_pretrained(path).state_dict()
        for path in (saved("qwen3_5"), qwen_run / "policy")
    )
    changed = [name for name in before if not torch.equal(before[name], after[name])]
    assert changed and not [name for name in changed if ".visual." in name]


def test_resumed_run_ends_as_an_uninterrupted_one(qwen_run, saved, rows, tmp_path):
    """Its column of images has another name, which must change nothing either."""
    renamed = Path(rows).with_name("renamed.jsonl")
    renamed.write_text(Path(rows).read_text().replace('"image":', '"mynbiq":'))
    arguments = (tmp_path, saved("qwen3_5"), renamed, *TWO_STEPS, NO_VALIDATION)
    train(*arguments, ONE_STEP)
    train(*arguments, "ckpt_path=last")
    torch.testing.assert_close(weights(tmp_path), weights(qwen_run), rtol=0, atol=0)
    export(tmp_path / "checkpoints/last.ckpt", tmp_path / "again/policy")
    torch.testing.assert_close(weights(tmp_path / "again"), weights(qwen_run), rtol=0, atol=0)


def test_image_that_does_not_fit_names_the_limit(saved, rows, tmp_path, monkeypatch):
    def run_out_of_memory(self, inputs):
        raise torch.OutOfMemoryError("CUDA out of memory.")

    arguments = (f"model={saved('qwen3_vl')}", f"data={rows}", *RUN, "engine=transformers")
    too_long = ("datamodule.max_prompt_tokens=4", "datamodule.on_too_long=error")
    assert "max_image_pixels" in warm.refused(tmp_path / "long", *arguments, *too_long, small=False)
    monkeypatch.setattr(Tower, "run", run_out_of_memory)
    assert "max_image_pixels" in warm.refused(tmp_path / "large", *arguments, small=False)


def test_replay_reads_the_recorded_images(qwen_run, saved, rows, tmp_path):
    replay = f"replay={qwen_run}/rollouts"
    train(tmp_path, saved("qwen3_5"), rows, *TWO_STEPS, NO_VALIDATION, replay)
    torch.testing.assert_close(weights(tmp_path), weights(qwen_run), rtol=0, atol=1e-4)


def test_trained_model_answers_and_is_evaluated_on_images(qwen_run, rows):
    run = rlzoo.load(qwen_run)
    answers = [run.generate("What?", images=[noise(i)], max_new_tokens=8) for i in range(3)]
    assert len({*answers}) > 1
    parts = [{"type": "image", "image": noise(0)}, {"type": "text", "text": "What?"}]
    chats = [[{"role": "user", "content": parts}], "Text?"]
    assert run.generate(chats, max_new_tokens=8)[0] == answers[0]
    with warm.process_kept():
        table = run.evaluate(rows, k=1, max_response_tokens=2)
    assert table["questions"].tolist() == [2]  # the other ten were trained on


def test_report_shows_the_images(qwen_run):
    prompts = rollout_data(read_run(qwen_run))["prompts"]
    for prompt in prompts.values():
        images = [x[:22] for x in prompt.get("images", ())]
        assert images == ["data:image/jpeg;base64"] * (prompt["question"] == "What?")
    assert any("images" in prompt for prompt in prompts.values())


@pytest.mark.sweep("gvm")
@pytest.mark.parametrize(
    ("family", "overrides"),
    [
        ("qwen3_vl", ["algo=ppo", "algo.kl_coef=0.1"]),
        ("gemma3", ["sampler=gvm", "sampler.pilots=2", "model.lora={r:2}", "algo.kl_coef=0.1"]),
        ("qwen2_5_vl", ["datamodule.partial_rollout_tokens=2", "limits.max_responses=32"]),
        ("idefics3", ["algo=opd", "algo.teacher=${model.path}", "trainer.precision=bf16-mixed"]),
        ("llava", ["algo=opsd_paper"]),
        ("internvl", ["model.lora={r:2}", "model.quantization=nf4"]),
    ],
    ids=["ppo", "gvm", "partial", "opd", "opsd_paper", "qlora"],
)
def test_all_models_of_a_run_share_one_pass_for_an_image(
    family, overrides, saved, rows, tmp_path, encoded
):
    train(tmp_path, saved(family), rows, ONE_STEP, *overrides)
    assert 4 < len(encoded) == len({*encoded})
    assert max(column(tmp_path, "logprob_gap/mean")) < (0.1 if family == "idefics3" else 1e-4)


def test_mark_in_a_hint_is_text(saved, rows, tmp_path, encoded):
    table = [json.loads(line) for line in Path(rows).read_text().splitlines()]
    hinted = Path(rows).with_name("hinted.jsonl")
    solution = {"solution": "Compare <image> with <image>."}
    hinted.write_text("\n".join(json.dumps(row | solution) for row in table))
    train(tmp_path, saved("llava"), hinted, ONE_STEP, "algo=opsd")
    assert max(column(tmp_path, "grad_norm")) > 0
    assert 4 < len(encoded) == len({*encoded})
    assert max(column(tmp_path, "logprob_gap/mean")) < 1e-4


def with_strong_deepstack(model, folder):
    """Copies a random model, whose deepstack features may be too weak to change its log-probs."""
    shutil.copytree(model, folder)
    weights = load_file(folder / "model.safetensors")
    for name, weight in weights.items():
        if "deepstack" in name and name.endswith("linear_fc2.weight"):
            weight *= 10
    save_file(weights, folder / "model.safetensors")
    return folder


def test_engine_that_skips_deepstack_stops_the_run(saved, rows, tmp_path, monkeypatch):
    """vllm-project/vllm#43617, planted in engine=transformers: only prompts with images differ."""
    image_pass = decoding.image_pass

    def without_deepstack(*arguments):
        whole = image_pass(*arguments)
        if whole is None:
            return None
        features = [x._replace(layers=[0 * layer for layer in x.layers]) for x in whole.features]
        return replace(whole, features=features)

    monkeypatch.setattr(decoding, "image_pass", without_deepstack)
    model = with_strong_deepstack(saved("qwen3_vl"), tmp_path / "model")
    arguments = (f"model={model}", f"data={rows}", *RUN, ONE_STEP, NO_VALIDATION)
    message = warm.refused(tmp_path / "run", *arguments, small=False)
    assert "log-probs differ from the trainer's" in message


def test_supervised_mixture_has_a_loadable_policy(saved, rows, tmp_path, encoded):
    overrides = [f"model={saved('llava')}", f"data=[{rows},shapes]", "algo=sft", "logger=csv"]
    overrides += [
        "datamodule.batch_size=4",
        "datamodule.updates_per_step=2",
        "limits.max_updates=2",
    ]
    overrides += [f"data.sources.shapes.num_{split}=4" for split in ("train", "val")]
    warm.passed(tmp_path, *overrides, small=False)
    assert len({*encoded}) > 6
    processor = AutoProcessor.from_pretrained(tmp_path / "policy")
    parts = [{"type": "image", "image": noise(0)}, {"type": "text", "text": "What?"}]
    options = {"tokenize": True, "return_dict": True, "return_tensors": "pt"}
    inputs = processor.apply_chat_template([{"role": "user", "content": parts}], **options)
    model = AutoModelForImageTextToText.from_pretrained(tmp_path / "policy")
    assert model(**inputs).logits.isfinite().all()


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["model=tiny"], "cannot read images: it has no vision tower"),
        (["model.images=false"], "model.images=false, but the data has images"),
        (["environment=calculator"], "not supported with tools=, agent= or environment="),
    ],
    ids=["text_model", "false", "tools"],
)
def test_what_takes_no_images_is_refused_by_name(overrides, message, saved, rows, tmp_path):
    model = [] if "model=tiny" in overrides else [f"model={saved('idefics3')}"]
    assert message in warm.refused(tmp_path, *model, f"data={rows}", *RUN, *overrides, small=False)


class Signs(rlzoo.GRPO):
    """A user's algorithm."""

    def compute_advantages(self, rollouts):
        return 2 * rollouts.rewards - 1


def brightness(completions, images, **columns):
    return [float(len(text) % 2 + len(own)) for text, own in zip(completions, images, strict=True)]


PROGRAM_ROWS = [{"question": "What?", "image": noise(i), "answer": "1"} for i in range(12)]


@pytest.mark.parametrize("is_loaded", [False, True], ids=["name", "loaded"])
def test_subclass_trains_in_a_trainer(is_loaded, saved, tmp_path):
    path = saved("qwen3_5")
    policy = AutoModelForImageTextToText.from_pretrained(path) if is_loaded else path
    algo = Signs(policy, lr=1e-3, lora={"r": 2}, updates=1)
    sizes = SIZES | {"responses_per_prompt": 2}
    data = rlzoo.RolloutDataModule(PROGRAM_ROWS, reward=odd_bytes, **sizes)
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    with warm.process_kept():
        lightning.Trainer(max_epochs=1, default_root_dir=tmp_path, **options).fit(algo, data)
    assert algo.ledger.updates > 0
    # Each image is encoded once, and so are the two of the check of packing.
    assert tower_of(algo.policy).num_passes == 8 + len(data.val_prompts) + 2
    algo.save_pretrained(tmp_path / "policy")
    assert (tmp_path / "policy/preprocessor_config.json").is_file()
    AutoModelForImageTextToText.from_pretrained(tmp_path / "policy")


def test_train_function_takes_a_loaded_model_and_pil_images(saved, tmp_path):
    model = AutoModelForImageTextToText.from_pretrained(saved("idefics3"))
    settings = SIZES | {
        "max_responses": 16,
        "updates": 1,
        "report": False,
        "run_dir": str(tmp_path),
    }
    with warm.process_kept():
        rlzoo.train(model=model, data=PROGRAM_ROWS, reward=brightness, **settings)
    table = pyarrow.parquet.read_table(tmp_path / "rollouts/step_000000.parquet")
    assert min(table["reward"].to_pylist()) >= 1


def test_run_on_text_imports_nothing_for_images(saved, tmp_path, monkeypatch):
    for name in [name for name in sys.modules if name.startswith("rlzoo.data.vision")]:
        monkeypatch.setitem(sys.modules, name, None)  # importing it is an error
    file = tmp_path / "text.jsonl"
    file.write_text("".join(f'{{"question": "{i}?", "answer": 1}}\n' for i in range(12)))
    for family in ("llava", "qwen3_5"):
        output = train(tmp_path / family, saved(family), file, ONE_STEP, "algo.updates=1")
        assert "The prompts have no images" in output
    # The run has not loaded the tower, and the saved policy takes it from the base.
    state = torch.load(tmp_path / "qwen3_5/checkpoints/last.ckpt", weights_only=False)["state_dict"]
    assert not [name for name in state if "visual" in name]
    assert [name for name in weights(tmp_path / "qwen3_5") if "visual" in name]


@pytest.fixture(scope="module")
def lone_image(saved, tmp_path_factory):
    """Arguments of a run whose step has two rows, one with an image, and its weights."""
    folder = tmp_path_factory.mktemp("lone")
    noise(0).save(folder / "a.png")
    rows = [{"question": "What?", "image": "a.png"}, {"question": "What is it, really?"}]
    (folder / "rows.jsonl").write_text("\n".join(json.dumps(x | {"answer": 1}) for x in rows))
    arguments = [f"model={saved('qwen3_vl')}", f"data={folder}/rows.jsonl", *RUN]
    arguments += [f"data.val_path={folder}/rows.jsonl", "limits.max_responses=2", "algo.updates=1"]
    arguments += ["datamodule.prompts_per_epoch=2", "datamodule.responses_per_step=2"]
    arguments += ["algo=reinforce", "datamodule.responses_per_prompt=1"]
    arguments += ["datamodule.on_overlap=warn"]  # The same two rows are used for validation.
    arguments += ["algo.kl_coef=0.1", "algo.optimizer.eps=1.0", "lr=0.1"]  # steps follow gradients
    warm.passed(folder / "run", *arguments, small=False)
    return arguments, weights(folder / "run")


@pytest.mark.heavy
@pytest.mark.sweep("fsdp")
@pytest.mark.parametrize(
    "strategy", ["fsdp", pytest.param("deepspeed_zero3", marks=pytest.mark.deepspeed)]
)
def test_rank_without_an_image_makes_the_update_of_one_process(
    strategy, lone_image, saved, tmp_path
):
    """huggingface/transformers#37186."""
    arguments, expected = lone_image
    arguments = [*arguments, f"strategy={strategy}", "trainer.devices=2", "report=false"]
    if strategy == "deepspeed_zero3":
        pytest.importorskip("deepspeed")
        arguments.append("strategy.persistence_threshold=0")
    arguments.append("+callbacks.rows._target_=tests.data.vision.image_models.ImageRows")
    arguments.append(f"+callbacks.rows.folder={tmp_path}")
    log = tmp_path / "log.txt"
    ranks = forked.Ranks("rlzoo.run", [f"run_dir={tmp_path}/run", *arguments], log)
    assert ranks.wait(300) == 0, log.read_text()
    counts = [int(file.read_text()) for file in tmp_path.glob("image_rows_*")]
    assert sorted(counts) == [0, 1]
    start = load_file(Path(saved("qwen3_vl"), "model.safetensors"))
    assert max((expected[name] - start[name]).abs().max() for name in start) > 1e-3
    torch.testing.assert_close(weights(tmp_path / "run"), expected, rtol=0, atol=1e-6)
