"""Columns of images are found by what their cells hold, and rewards get them unchanged."""

import csv
import json
import random
from string import ascii_lowercase

import pytest
from omegaconf import OmegaConf
from transformers import LlamaConfig, LlavaConfig

from rlzoo.config.assembly import images as assembly
from rlzoo.config.assembly.build_inputs import Given
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.composition import compose_config
from rlzoo.data.lazy import hash_prompts
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.saved_rows import save_rows
from rlzoo.errors import UserError
from rlzoo.launch.inputs import check_files
from rlzoo_bench.families._tiny_image_models import noise
from tests.data.vision.image_rows import chat, in_base64, load, pixels, to_bytes, url, write

pytestmark = pytest.mark.slow

PICTURES = [noise(i) for i in range(4)]
CELLS = {  # file type, and the cell of a picture with its number
    "path": ("jsonl", lambda i: f"{i}.png"),
    "no_ending": ("jsonl", lambda i: f"scan_{i}"),
    "list": ("parquet", lambda i: [f"{i}.png"]),
    "list_as_text": ("jsonl", lambda i: json.dumps([f"{i}.png"])),
    "object": ("jsonl", lambda i: {"path": f"{i}.png"}),
    "bytes": ("parquet", lambda i: to_bytes(PICTURES[i])),
    "feature": ("parquet", lambda i: {"bytes": to_bytes(PICTURES[i], "BMP"), "path": "a.bmp"}),
    "base64": ("jsonl", lambda i: in_base64(PICTURES[i], "TIFF")),
    "data_url": ("parquet", lambda i: url(PICTURES[i])),
}


@pytest.fixture
def folder(tmp_path):
    for i, picture in enumerate(PICTURES):
        picture.save(tmp_path / f"{i}.png")
        picture.save(tmp_path / f"scan_{i}", "PNG")
    return tmp_path


def read(folder, rows, suffix="jsonl", image_column="any", **options):
    path = folder / f"rows_{len([*folder.iterdir()])}.{suffix}"
    rows = [{"question": "What?", "answer": "1"} | row for row in rows]
    return load(write(path, rows), image_column=image_column, **options)


def shown(prompt):
    """The numbers of a prompt's pictures."""
    contents = [picture.tobytes() for picture in PICTURES]
    return [*map(contents.index, pixels(prompt))] if prompt.images else []


@pytest.mark.parametrize("form", CELLS)
def test_name_of_the_column_changes_no_prompt(form, folder):
    suffix, cell = CELLS[form]
    rng = random.Random(form)
    names = ["image", "path", "Filename", "image_1", "".join(rng.sample(ascii_lowercase, 6))]
    digests = []
    for name in names:
        rows = [{name: cell(i), "answer": str(i), "note": "Not a.png, but b"} for i in range(3)]
        prompts = read(folder, rows, suffix)
        assert [*map(shown, prompts)] == [[0], [1], [2]]
        digests.append(hash_prompts(prompts))
    assert digests == digests[:1] * len(names)


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_column_is_found_inside_an_object_and_after_many_rows(suffix, folder):
    rows = [{"question": f"{i}?", "more": {"level": 1, "figure": None}} for i in range(300)]
    prompts = read(folder, [*rows, {"more": {"level": 1, "figure": "2.png"}}], suffix)
    assert shown(prompts[-1]) == [2] and shown(prompts[0]) == []


def test_rows_with_and_without_options_share_the_column(folder):
    kinds = [{"options": ["a", "b"], "answer": "A"}, {}]
    rows = [{"question": f"{i}?"} | kinds[i % 2] for i in range(300)]
    prompts = read(folder, [*rows, *(kind | {"figure": "2.png"} for kind in kinds)])
    assert [*map(shown, prompts[-2:])] == [[2], [2]]


def test_usual_column_wins_and_the_other_is_named(folder, caplog):
    (prompt,) = read(folder, [{"image2": "1.png", "image": "0.png"}])
    assert shown(prompt) == [0]
    assert "data.image_column=[image,image2]" in caplog.text


def test_several_columns_are_asked_for(folder):
    rows = [{"left": "0.png", "right": "1.png", "worked": "2.png"}]
    with pytest.raises(UserError, match=r"data.image_column=\[left,right,worked\]"):
        read(folder, rows)
    assert shown(read(folder, rows, image_column=["right", "left"])[0]) == [1, 0]
    with pytest.raises(UserError, match="no column 'lef'.*Did you mean 'left'"):
        read(folder, rows, image_column=["right", "lef"])


def test_former_name_of_an_image_is_no_second_image(folder):
    (prompt,) = read(folder, [{"origin": "gone.png", "photo": "1.png"}])
    assert shown(prompt) == [1]
    with pytest.raises(UserError, match="data.image_folder.*data.image_column=null"):
        read(folder, [{"origin": "gone.png"}])


@pytest.mark.parametrize("mark", ["<image {}>", "<image_{}>", "<Image{}>", "<|image_{}|>"])
def test_text_gets_the_images_that_it_marks(mark, folder):
    cells = {f"image_{i}": f"{i}.png" for i in (1, 2, 3)} | {"image_4": None}
    one, two = map(mark.format, (1, 2))
    rows = [{"question": f"Is {two} in {one}?"}, {"question": f"And {one}?"}]
    prompts = read(folder, [row | cells for row in rows])
    assert [*map(shown, prompts)] == [[2, 1], [1]]
    assert prompts[0].question == "Is <image> in <image>?"
    (prompt,) = read(folder, [cells | {"options": [one, two], "answer": "B"}])
    assert shown(prompt) == [1, 2] and prompt.question.endswith("A. <image>\nB. <image>")
    (prompt,) = read(folder, [cells | {"prompt": [{"role": "user", "content": f"{two}?"}]}])
    assert shown(prompt) == [2] and prompt.turns[0]["content"] == "<image>?"
    with pytest.raises(UserError, match="line 2: .*'image_1'"):
        read(folder, [rows[0] | cells, rows[1]])


def test_model_for_text_reads_the_text_and_is_told_of_images(folder, caplog):
    rows = [{"left": "0.png", "right": "gone.png"}]
    assert read(folder, rows, image_column="auto")[0].images is None
    assert "data.image_column=[left,right]" in caplog.text
    rows = [{"screenshot": f"{i}.png", "answer": str(i)} for i in range(2)]
    with pytest.raises(UserError, match=r"repeats.*data.image_column=\[screenshot\]"):
        read(folder, rows, image_column="auto")


def resolved_columns(model, *overrides, resumed=None):
    cfg = compose_config(["data=file", "data.path=a.jsonl", "eval=math500", *overrides], "train")
    assembly.resolve_image_columns(cfg, model, resumed=resumed)
    return {cfg.data.image_column, cfg.eval.math500.data.image_column}


def test_only_a_new_run_that_can_read_images_looks_for_them():
    model = LlavaConfig()
    assert resolved_columns(model) == {"any"}
    assert resolved_columns(model, resumed={"data": {"image_column": "any"}}) == {"any"}
    assert resolved_columns(model, resumed={"data": {"image_column": "auto"}}) == {"auto"}
    assert resolved_columns(model, "model.images=false") == {"auto"}
    assert resolved_columns(model, "environment=calculator") == {"auto"}
    assert resolved_columns(LlamaConfig(), "data.image_column=any") == {"auto"}


def test_source_of_a_program_looks_for_images_too(folder):
    path = write(folder / "rows.jsonl", [{"question": "a", "answer": 1, "photo": "1.png"}])
    source = FilePrompts(str(path), val_fraction=0)
    assert shown(source.load("train")[0]) == []
    cfg = OmegaConf.create({"data": None, "model": {}})
    assembly.resolve_image_columns(cfg, LlavaConfig(), Given(source=source))
    assert shown(source.load("train")[0]) == [1]


def test_check_before_the_model_is_known_accepts_one_question(folder):
    rows = [{"question": "Count.", "answer": i, "screenshot": x} for i, x in enumerate(PICTURES)]
    path = save_rows(rows, folder)
    cfg = compose_config(["data=file", f"data.path={path}"], "train")
    check_files(cfg, cfg.data)
    assert [*map(shown, load(path, image_column="any"))] == [[0], [1], [2], [3]]


@pytest.mark.parametrize("form", CELLS)
def test_reward_gets_the_cell_as_it_was(form, folder):
    suffix, cell = CELLS[form]
    received = []

    def reward(completions, image_path, **_):
        received.extend(image_path)
        return [0.0] * len(completions)

    prompts = read(folder, [{"image_path": cell(1)}], suffix)
    as_reward(reward)(prompts, ["a"], [False])
    assert received == [cell(1)]
    assert len(str(prompts[0].row)) < 200


@pytest.mark.parametrize("store", [list, json.dumps])
def test_reward_gets_the_chat_as_it_was(store, folder):
    messages = store(chat({"type": "image_url", "image_url": {"url": url(PICTURES[0])}}))
    rows = []

    def reward(prompts, texts, truncated):
        rows.extend(prompt.row for prompt in prompts)
        return [0.0] * len(texts)

    as_reward(reward)(read(folder, [{"prompt": messages}]), ["a"], [False])
    assert rows[0]["prompt"] == messages


@pytest.mark.parametrize(
    ("row", "key"),
    [
        ({"prompt": chat({"type": "image", "image": "0.png", "max_pixels": 9})}, "max_pixels"),
        (
            {"prompt": chat({"type": "image_url", "image_url": {"url": "0.png", "detail": 1}})},
            "detail",
        ),
        ({"prompt": json.dumps(chat({"type": "text", "text": "a", "loss": 0}))}, "loss"),
        ({"prompt": chat(), "images": [{"image": "0.png", "bbox": [0, 1]}]}, "bbox"),
    ],
)
def test_unused_key_inside_a_cell_is_named(row, key, folder, caplog):
    sound = {"prompt": chat({"type": "image", "source": {"type": "base64", "path": "1.png"}})}
    read(folder, [sound])
    assert not caplog.text
    read(folder, [sound] * 300 + [row])
    assert caplog.text.count(repr(key)) == 1


def test_folder_with_pictures_and_a_table(folder):
    with pytest.raises(UserError, match="no data file"):
        load(folder)
    for name, numbers in (("questions", (0, 1)), ("val", (2,))):
        with (folder / f"{name}.csv").open("w") as file:
            rows = [(f"{i}.png", "Which shape?", i) for i in numbers]
            csv.writer(file).writerows([("Filename", "Question", "Answer"), *rows])
    source = FilePrompts(str(folder), val_split="validation", image_column="any")
    assert [[*map(shown, source.load(x))] for x in ("train", "val")] == [[[0], [1]], [[2]]]


@pytest.mark.parametrize(("question", "image"), [("parts.0", "parts.1"), ("text", "text.image")])
def test_question_beside_an_image_is_kept(tmp_path, question, image):
    PICTURES[0].save(tmp_path / "a.png")
    path = tmp_path / "a.jsonl"
    row = {"parts": ["Q", "a.png"], "text": "Q", "text.image": "a.png", "answer": "7"}
    path.write_text(json.dumps(row))
    source = FilePrompts(str(path), question_column=question, image_column=image, val_fraction=0.0)
    (prompt,) = source.load("train")
    assert (prompt.question, len(prompt.images.files)) == ("Q", 1)
