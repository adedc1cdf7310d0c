"""`explain_algorithm` against values that follow by hand from the formulas of the papers."""

import functools
import math
import pkgutil

import pytest
import torch

from rlzoo import CISPO, GRPO, GSPO, PPO, RAFTPlusPlus
from rlzoo.errors import UserError
from rlzoo.learning.losses import LossOutput, clipped_surrogate_loss
from rlzoo.loop.supervised import SFT
from rlzoo.models.logprobs import response_scores
from rlzoo.testing import explain_algorithm
from rlzoo.testing.explanation.explain import Explanation
from rlzoo.testing.explanation.measurements import Block
from rlzoo.testing.explanation.table import Behavior
from tests.helpers.zoo import NAMES, options_of

PASS_RATE = "pass rate, in a step of 5 groups of 4"
GROUPS = "response, in a step of its own"
LENGTH = "length, in one group of 10"
RATIO = "ratio, policy / old policy"  # 0.5 0.9 1 1.1 2 8
CLIPS = "ratios at which a push of 0 begins or ends"
ENGINE = "old policy / engine in half precision"  # 0.25 0.8 1 1.5 4 8
REFERENCE = "log(reference / policy)"  # -20 -1 0 1 5 20
POSITION = "position of a token"
CRITIC = "critic's value, token by token"

# These are the standardized rewards of the groups 1 0 and 1 1 0 0, with the divisor n - 1.
OF_TWO = 0.5 / math.sqrt(1 / 2)
OF_FOUR = 0.5 / math.sqrt(1 / 3)
STANDARDIZED = {
    (PASS_RATE, "correct response"): [None, 1.5, OF_FOUR, 0.5, 0],
    (PASS_RATE, "wrong response"): [0, -0.5, -OF_FOUR, -1.5, None],
    (GROUPS, "rewards 1 -1 -3"): [1, 0, -1],
}
CLIPPED = {
    (RATIO, "A = +1"): [0.5, 0.9, 1, 1.1, 0, 0],
    (RATIO, "A = -1"): [0, -0.9, -1, -1.1, -2, -8],
    (RATIO, "A = +1, only this token has it"): [0.5, 0.9, 1, 1.1, 0, 0],
    (CLIPS, "A = +1"): [1.2],
    (CLIPS, "A = -1"): [0.8],
}
# A mean over 2 responses gives a token 1 / (2 * length), and a mean over all tokens 1 / 10.
MEAN_OF_RESPONSES = {(GROUPS, "rewards 1 0, lengths 2 8"): [OF_TWO * 10 / 4, -OF_TWO * 10 / 16]}
PAPERS = {
    # arXiv:2402.03300 Eq. 3 and 4. The KL term pushes by beta (p_ref / p - 1), up to rlzoo's clamp.
    "grpo": (
        functools.partial(GRPO, aggregation="seq_mean_token_mean", kl_coef=0.04, dual_clip=None),
        STANDARDIZED
        | CLIPPED
        | MEAN_OF_RESPONSES
        | {
            (LENGTH, "correct response"): [0.9**0.5 * 5 / n for n in (1, 3, 5, 7, 9)],
            (GROUPS, "rewards 1 0, sampler weights 3 1"): [1.5 * OF_TWO, -0.5 * OF_TWO],
            (ENGINE, "A = +1"): [0.25, 0.8, 1, 1.5, 2, 2],
        }
        | {
            (REFERENCE, row): [0, *(0.04 * math.expm1(x) for x in (-1, 0, 1, 5)), 0]
            for row in ("change for the first of 1 1 0 0", "A = 0, ratio 2")
        },
    ),
    # arXiv:2503.20783 section 3.2. It divides by the limit of 10, and the mean length is 5.
    "dr_grpo": (
        functools.partial(GRPO, scale_by_std=False, aggregation="fixed_length", dual_clip=None),
        CLIPPED
        | {
            (PASS_RATE, "correct response"): [None, 0.75 / 2, 0.5 / 2, 0.25 / 2, 0],
            (PASS_RATE, "wrong response"): [0, -0.25 / 2, -0.5 / 2, -0.75 / 2, None],
            (GROUPS, "rewards 1 0, lengths 2 8"): [0.25, -0.25],
            (LENGTH, "wrong response"): [-0.25] * 5,
        },
    ),
    # arXiv:2504.11343 Eq. 6. The mean is over the correct responses, which are half of all.
    "raft_pp": (
        RAFTPlusPlus,
        {
            (PASS_RATE, "correct response"): [None, 2, 2, 2, 2],
            (PASS_RATE, "wrong response"): [0, 0, 0, 0, None],
            (GROUPS, "rewards 10 2 0.5 0"): [2, 2, 0, 0],
            (RATIO, "A = +1"): [0.5, 0.9, 1, 1.1, 0, 0],
            (RATIO, "A = -1"): [None] * 6,
            (CLIPS, "A = +1"): [1.2],
        },
    ),
    # arXiv:2506.13585 Eq. 4 and 5, with an upper bound of 5.
    "cispo": (
        CISPO,
        STANDARDIZED
        | {
            (GROUPS, "rewards 1 0, lengths 2 8"): [OF_TWO, -OF_TWO],
            (RATIO, "A = +1"): [0.5, 0.9, 1, 1.1, 2, 5],
            (RATIO, "A = -1"): [-0.5, -0.9, -1, -1.1, -2, -5],
            (CLIPS, "A = -1"): [None],
        },
    ),
    # arXiv:2507.18071 Eq. 5 and 7. One of 5 tokens gives the response the fifth root of its ratio.
    "gspo": (
        GSPO,
        STANDARDIZED
        | MEAN_OF_RESPONSES
        | {
            (RATIO, "A = +1"): [0.5, 0.9, 1, 0, 0, 0],
            (RATIO, "A = -1"): [0, 0, -1, -1.1, -2, -8],
            (RATIO, "A = +1, only this token has it"): [0.5**0.2, 0.9**0.2, 1, 0, 0, 0],
            (RATIO, "A = -1, only this token has it"): [
                0,
                0,
                -1,
                -(1.1**0.2),
                -(2**0.2),
                -(8**0.2),
            ],
            (CLIPS, "A = +1"): [1.0004],
            (CLIPS, "A = -1"): [0.9997],
        },
    ),
}


@functools.cache
def explained(paper):
    return explain_algorithm(PAPERS[paper][0], beside=None)


def assert_rows(explanation, rows):
    for (block, label), expected in rows.items():
        assert explanation.pushes[block][label] == pytest.approx(expected, abs=2e-5), label


@pytest.mark.slow
@pytest.mark.parametrize("paper", PAPERS)
def test_pushes_are_those_of_the_paper(paper):
    assert_rows(explained(paper), PAPERS[paper][1])
    assert not explained(paper).behavior.notes


@pytest.mark.slow
def test_figure_has_the_pushes_of_both_classes(tmp_path):
    explanation = Explanation(explained("cispo").behavior, explained("grpo").behavior)
    pass_rate, _, ratio, reference = explanation.figure().axes
    _, _, _, correct, _ = pass_rate.lines  # the axis, then two lines of each class
    assert correct.get_xydata()[4] == pytest.approx([0.5, 0.5 / math.sqrt(2 / 7)], abs=1e-4)
    peaks = [abs(line.get_ydata()).max() for line in ratio.lines[1:]]
    assert peaks == pytest.approx([1.2, 8, 5, 5], abs=1e-3)
    assert reference.lines[1].get_xydata()[-1] == pytest.approx([2, 0.04 * math.expm1(2)], abs=1e-4)
    explanation.save(tmp_path / "paper" / "push.pdf")
    assert b"/FontFile2" in (tmp_path / "paper" / "push.pdf").read_bytes(), "TrueType fonts"
    assert explanation._repr_png_().startswith(b"\x89PNG")


def made_up(name, rows, has_effect=True):
    return Behavior(name, name, 10, [Block("ratio", (1, 2), rows, has_effect)], None, [])


@pytest.mark.parametrize(
    ("own", "other", "is_marked"),
    [
        ((1.0, 0.002), (1.0, 0.001), True),
        ((1.0, 0.0), (1.0, None), True),
        ((1.0, math.nan), (1.0, 0.0), True),
        ((), (1.0, 0.0), True),
        ((0.12349999, 1e-7), (0.12350001, -1e-7), False),
        ((1.5, math.inf), (1.4997, math.inf), False),
        ((None, math.nan), (None, math.nan), False),
    ],
)
def test_row_is_marked_if_it_differs_visibly(own, other, is_marked):
    explanation = Explanation(made_up("Mine", {"row": own}), made_up("Other", {"row": other}))
    lines = str(explanation).splitlines()
    assert explanation.differences == [("ratio", "row")] * is_marked
    assert [line.split()[0] for line in lines[lines.index("") + 2 :]] == (
        ["*", "Other"] if is_marked else ["row"]
    )


@pytest.mark.parametrize(("own", "other"), [(False, False), (False, True), (True, False)])
def test_block_is_left_out_unless_it_affects_a_class(own, other):
    text = str(
        Explanation(made_up("A", {"row": (1, 1)}, own), made_up("B", {"row": (2, 2)}, other))
    )
    assert ("* row" in text) == (own or other)
    assert ("No push depends on: ratio." in text) != (own or other)


@pytest.mark.parametrize("wrong", ["grpo", int, functools.partial(int)])
def test_what_is_no_algorithm_is_refused(wrong):
    with pytest.raises(UserError, match="cls=.*subclass of PolicyAlgorithm"):
        explain_algorithm(wrong)
    with pytest.raises(UserError, match="beside=.*subclass of PolicyAlgorithm"):
        explain_algorithm(GRPO, beside=wrong)


def test_supervised_training_gets_a_reason():
    assert "SFT has no table: it trains on written" in str(explain_algorithm(SFT, beside=None))


def test_unknown_format_is_refused(tmp_path):
    with pytest.raises(UserError, match=r"push\.txt\. End it in \.pdf"):
        Explanation(made_up("Mine", {}), None).save(tmp_path / "push.txt")


@pytest.mark.slow
@pytest.mark.heavy
def test_ppo_has_the_advantages_of_gae():
    """With values of 0.5, only the last token has a TD error, which decays by lambda."""
    explanation = explain_algorithm(PPO, lam=0.5, whiten_advantages=False, entropy_coef=0.01)
    decayed = [0.5 * 0.5**n for n in (4, 3, 2, 1, 0)]
    rows = {
        (POSITION, "correct response of 1 0"): decayed,
        (POSITION, "correct, tool reply after token 2"): decayed,
        ("entropy of a token", "push on the entropy"): [0.01] * 5,
    }
    assert_rows(explanation, rows)
    assert explanation.pushes[CRITIC]["push on its value"][-1] == pytest.approx(1 - 0.7)
    assert (POSITION, "correct response of 1 0") in explanation.differences
    assert (RATIO, "A = +1") not in explanation.differences


class Unusual(GRPO):
    """Has a running baseline, its own old log-probs, and a loss on the policy's weights."""

    scores = ("old_logprobs", "proximal")
    baseline = 0.0

    def compute_advantages(self, rollouts):
        if len(rollouts) == 1:
            raise ValueError("too few")
        advantages = rollouts.rewards - self.baseline
        self.baseline = float(rollouts.rewards.mean())
        return advantages

    def score_batch(self, batch):
        return {"proximal": response_scores(self.policy, batch, self.temperature).logprobs}

    def policy_loss(self, logprobs, batch):
        return clipped_surrogate_loss(logprobs, batch.proximal, batch.advantages, batch.weights)

    def auxiliary_loss(self, scores, batch):
        return LossOutput(self.policy.get_output_embeddings().weight.square().mean(), {})


class Noisy(GRPO):
    def compute_advantages(self, rollouts):
        return rollouts.rewards + torch.rand(len(rollouts))


@pytest.mark.slow
@pytest.mark.heavy
def test_state_own_scores_and_errors_are_shown():
    explanation = explain_algorithm(Unusual, beside=Noisy)
    rows = {
        (GROUPS, "rewards 1"): [],
        (GROUPS, "rewards 1 0"): [1, 0],
        (GROUPS, "rewards 1 0, a step after 1 1 1 0"): [0.25, -0.75],
    }
    assert_rows(explanation, CLIPPED | rows)
    gradient, error = explanation.behavior.notes
    assert "gradient through self.policy" in gradient
    assert "`compute_advantages` raised" in error and "too few" in error
    assert "Noisy: its pushes also depend on" in str(explanation)


REASONS = {
    "opsd_paper": "compares whole distributions",
    "sdpo_paper": "compares whole distributions",
    "treerl": "`extend_rollouts` sets",
    "vineppo": "`extend_rollouts` sets",
}


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("name", NAMES)
def test_algorithm_has_a_table_or_a_reason(name):
    of_data = ("temperature", "max_response_tokens", "pad_token_id")
    options = {key: value for key, value in options_of(name).items() if key not in of_data}
    if name == "opd":
        options["teacher"] = "tiny"
    explanation = explain_algorithm(pkgutil.resolve_name(options.pop("_target_")), None, **options)
    if name in REASONS:
        assert REASONS[name] in str(explanation)
        assert explanation._repr_png_() is None
        with pytest.raises(UserError, match="has no table"):
            explanation.figure()
        return
    rows = [row for block in explanation.pushes.values() for row in block.values()]
    assert all(rows), "no hook raises an error"
    pushes = [x for row in rows for x in row if x is not None]
    assert any(pushes) and all(map(math.isfinite, pushes))
