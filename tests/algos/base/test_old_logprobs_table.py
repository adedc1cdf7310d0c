"""Where old log-probs come from, without a model."""

import pytest

from rlzoo.algos.base.old_logprobs import choose_old_logprobs

# A later step of GRPO, with an engine that differs from the trainer by rounding.
USUAL = {
    "setting": "auto",
    "engine_is_exact": False,
    "has_unknown_logprobs": False,
    "is_first_step": False,
    "read_scores": ("old_logprobs",),
    "advantages_need_scores": False,
    "updates": 4,
    "passes": 1,
}
WITH_REFERENCE = ("old_logprobs", "ref_logprobs")
# Changes to USUAL; from the engine, scoring pass, unscored updates.
TABLE = [
    ({}, False, True, 1),
    ({"is_truncated": True, "read_scores": ()}, False, True, 1),
    ({"is_truncated": True, "setting": "engine"}, True, True, 1),
    ({"is_truncated": True, "updates": 1}, False, False, 1),
    ({"is_truncated": True, "updates": 1, "has_custom_forward": True}, False, True, 0),
    ({"is_truncated": True, "updates": 1, "read_scores": WITH_REFERENCE}, False, True, 0),
    ({"engine_is_exact": True}, True, False, 4),
    ({"engine_is_exact": True, "setting": "trainer"}, False, True, 1),
    ({"setting": "engine"}, True, False, 4),
    ({"setting": "engine", "passes": 2}, True, False, 8),
    ({"setting": "engine", "read_scores": WITH_REFERENCE}, True, False, 4),
    ({"setting": "engine", "advantages_need_scores": True}, True, False, 4),
    ({"setting": "engine", "has_unknown_logprobs": True}, False, True, 1),
    ({"engine_is_exact": True, "has_unknown_logprobs": True}, False, True, 1),
    ({"is_first_step": True}, False, True, 0),
    ({"is_first_step": True, "setting": "engine"}, True, True, 0),
    ({"is_first_step": True, "updates": 1, "read_scores": ()}, False, True, 0),
    ({"updates": 1}, False, False, 1),
    ({"updates": 1, "read_scores": WITH_REFERENCE}, False, False, 1),
    ({"updates": 1, "passes": 2}, False, True, 0),
    ({"updates": 1, "advantages_need_scores": True}, False, True, 0),
    ({"passes": 2}, False, True, 0),
    ({"read_scores": WITH_REFERENCE}, False, True, 0),
    ({"read_scores": ()}, False, False, 4),
    ({"read_scores": ("ref_logprobs",)}, False, False, 4),
    ({"read_scores": ("values",), "advantages_need_scores": True}, False, True, 0),
]


@pytest.mark.parametrize("changes, from_engine, has_scoring_pass, num_unscored", TABLE)
def test_source_of_old_logprobs(changes, from_engine, has_scoring_pass, num_unscored):
    assert choose_old_logprobs(**USUAL | changes) == (from_engine, has_scoring_pass, num_unscored)
