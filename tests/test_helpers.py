"""What helpers/memoized.py remembers changes no configuration."""

import pytest

from rlzoo.config.composition import compose_config, hydra_config


def test_configurations_of_the_same_choices_share_nothing():
    first = compose_config(["algo=ppo", "algo.updates=7"], "train")
    first.algo.passes = 9
    second = compose_config(["algo=ppo", "seed=3"], "train")
    assert (first.algo.updates, second.seed) == (7, 3)
    assert first.seed != 3 and second.algo.updates != 7 and second.algo.passes != 9


@pytest.mark.slow
def test_a_configuration_follows_files_that_a_test_changes(tmp_path):
    (tmp_path / "main.yaml").write_text("defaults: [part, _self_]")
    for value in (1, 2):
        (tmp_path / "part.yaml").write_text(f"key: {value}")
        with hydra_config([], "main", tmp_path) as cfg:
            assert cfg.key == value


def test_a_list_of_defaults_may_refer_to_another_choice(tmp_path):
    (tmp_path / "main.yaml").write_text("defaults:\n- first: a\n- second: ${first}\n- _self_")
    for group in ("first", "second"):
        (tmp_path / group).mkdir()
        for name in "ab":
            (tmp_path / group / f"{name}.yaml").write_text(f"name: {name}")
    with hydra_config(["first=b"], "main", tmp_path) as cfg:
        assert cfg.second.name == "b"
