"""A checkpoint folder of a user's own module is replaced only by a complete one."""

from functools import partial
from pathlib import Path

import pytest
from lightning import Trainer

from rlzoo.loop.plain.checkpoints import save_shards


def write_shards(checkpoint, path, num_shards):
    Path(path).mkdir(exist_ok=True)
    for rank in range(num_shards):
        Path(path, f"shard{rank}").write_text(checkpoint["step"])
    if checkpoint["is_killed"]:
        raise SystemExit


def save(path, step, num_shards, is_killed=False):
    trainer = Trainer(accelerator="cpu", logger=False)
    write = partial(write_shards, num_shards=num_shards)
    save_shards(write, trainer, {"step": step, "is_killed": is_killed}, path)


def contents(folder):
    return sorted(file.read_text() for file in folder.iterdir())


def test_killed_save_keeps_the_previous_checkpoint(tmp_path):
    last = tmp_path / "last.ckpt"
    save(last, "1", num_shards=2)
    with pytest.raises(SystemExit):
        save(last, "2", num_shards=3, is_killed=True)
    assert contents(last) == ["1", "1"]
    save(last, "3", num_shards=2)
    assert contents(last) == ["3", "3"]
    assert list(tmp_path.iterdir()) == [last]


def test_save_into_a_users_folder_keeps_its_files(tmp_path):
    (tmp_path / "notes.txt").write_text("notes")
    save(tmp_path, "1", num_shards=1)
    assert contents(tmp_path) == ["1", "notes"]
