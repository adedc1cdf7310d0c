"""Classifiers and reward models as rewards, on random weights."""

import pytest
import torch
from transformers import (
    LlamaConfig,
    Qwen2Config,
    Qwen2ForSequenceClassification,
    RobertaConfig,
    RobertaForSequenceClassification,
    XLNetConfig,
    XLNetForSequenceClassification,
)

from rlzoo.errors import UserError
from rlzoo.models import loading
from rlzoo.models.loading import TINY
from rlzoo.rewards.calling import Part, ScoreTable
from rlzoo.rewards.classifier import Classifier
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt
from tests.rewards.classifiers import SIZES, save, save_classifier

PROMPTS = [Prompt(str(i), "This film is", "") for i in range(4)]
TEXTS = [" good", " a very long story about nothing", "", " ok"]


@pytest.fixture(scope="module")
def sentiment(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_classifier(tmp_path_factory.mktemp("bert"))


@pytest.fixture(scope="module")
def reward_model(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A decoder with a single output, whose configuration names no padding."""
    torch.manual_seed(0)
    config = Qwen2Config(**SIZES, num_key_value_heads=1, num_labels=1, initializer_range=0.5)
    return save(tmp_path_factory.mktemp("qwen"), Qwen2ForSequenceClassification(config), True)


@torch.no_grad()
def logits_without_padding(classifier: Classifier, text: str) -> torch.Tensor:
    classifier.model.config.pad_token_id = None
    ids = torch.tensor([classifier.encode(PROMPTS[0], text)])
    return classifier.model(input_ids=ids).logits[0]


def test_padding_does_not_change_the_score(reward_model):
    classifier = Classifier(reward_model, batch_size=3)
    # Some tokenizers pad with the token that ends a text.
    classifier.tokenizer.pad_token_id = classifier.encode(PROMPTS[0], TEXTS[0])[-1]
    scores = classifier(PROMPTS, TEXTS, [False] * 4)
    alone = [logits_without_padding(classifier, text)[0] for text in TEXTS]
    torch.testing.assert_close(scores, torch.stack(alone))
    assert len({*scores.tolist()}) == 4


@pytest.mark.slow
def test_reward_is_the_probability_of_the_label(sentiment):
    positive, negative = (Classifier(sentiment, label) for label in ("positive", "NEGATIVE"))
    sums = sum(each(PROMPTS, TEXTS, [False] * 4) for each in (positive, negative))
    torch.testing.assert_close(sums, torch.ones(4))
    expected = [logits_without_padding(positive, text).softmax(0)[1] for text in TEXTS]
    torch.testing.assert_close(positive(PROMPTS, TEXTS, [False] * 4), torch.stack(expected))


@pytest.mark.slow
@pytest.mark.parametrize("correct_above", [None, 0.5])
@pytest.mark.parametrize("answer", ["", "42"])
def test_only_a_threshold_gives_verdicts(answer, correct_above, sentiment, reward_model, caplog):
    for classifier in (Classifier(sentiment, "POSITIVE"), Classifier(reward_model)):
        table = ScoreTable([Prompt(str(i), "This film is", answer) for i in range(4)])
        table.texts = TEXTS
        parts = {"model": Part(classifier)}
        WeightedReward(parts, verdict="model", correct_above=correct_above).score_all(table)
        assert table.has_verdicts == (correct_above is not None)
    assert "counts as correct" not in caplog.text


def test_reward_model_reads_a_conversation(reward_model):
    classifier = Classifier(reward_model)
    turns = [{"role": "user", "content": "This film is"}, {"role": "assistant", "content": " good"}]
    text = classifier.tokenizer.apply_chat_template(turns, tokenize=False)
    assert classifier.tokenizer.decode(classifier.encode(PROMPTS[0], " good")) == text
    alone = Classifier(reward_model, only_response=True).encode(PROMPTS[0], " good")
    assert "film" not in classifier.tokenizer.decode(alone)


def test_long_text_keeps_its_end(sentiment, caplog):
    classifier = Classifier(sentiment, "POSITIVE")
    text = " x" * 100 + " the end"
    assert classifier.tokenizer.decode(classifier.encode(PROMPTS[0], text)).endswith(" the end")
    assert "at most 64 tokens" in caplog.text


def test_unknown_label_is_refused_with_those_that_exist(sentiment):
    for label in (None, "GOOD"):
        with pytest.raises(UserError, match=r"NEGATIVE, POSITIVE. Set reward.label"):
            Classifier(sentiment, label)


def test_model_without_classifier_is_refused():
    with pytest.raises(UserError, match=r"reward.model=.* is not a classifier or reward model"):
        Classifier(str(TINY))


def test_long_texts_share_fewer_tokens(reward_model, monkeypatch):
    """32 texts of 4,096 tokens would take 11 GB in one layer of a Llama of 8B."""
    classifier = Classifier(reward_model, device="cpu")
    expected = classifier(PROMPTS, TEXTS, [False] * 4)
    monkeypatch.setattr(loading, "PREFILL_TOKENS", 40)
    shapes, score = [], classifier.score
    monkeypatch.setattr(classifier, "score", lambda rows: (shapes.append(rows), score(rows))[1])
    torch.testing.assert_close(classifier(PROMPTS, TEXTS, [False] * 4), expected)
    assert len(shapes) > 1 and all(len(rows) * max(map(len, rows)) <= 40 for rows in shapes)


def test_memory_includes_a_forward_pass(tmp_path):
    llama = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32}
    llama |= {"num_attention_heads": 32, "vocab_size": 128_256, "num_labels": 1}
    LlamaConfig(**llama, num_key_value_heads=8).save_pretrained(tmp_path)
    size = Classifier.device_bytes({"model": str(tmp_path)}, on_gpu=True)
    assert size == pytest.approx(15.0e9 + 1.9e9, rel=0.01)


def test_full_gpu_names_the_settings_of_the_classifier(sentiment):
    def run_out(*_):
        raise torch.OutOfMemoryError("CUDA out of memory.")

    classifier = Classifier(sentiment, "positive")
    classifier.model.register_forward_pre_hook(run_out)
    with pytest.raises(UserError, match="reward.batch_size=2, or reward.device=cpu"):
        classifier(PROMPTS, [" good"] * 4, [False] * 4)


def test_a_text_without_tokens_gets_a_score(sentiment):
    classifier = Classifier(sentiment, "positive", only_response=True)
    assert classifier(PROMPTS, TEXTS, [False] * 4).isfinite().all()


def test_a_response_alone_fits_a_template_that_needs_a_user(reward_model):
    classifier = Classifier(reward_model, only_response=True)
    check = "{% if messages[0].role != 'user' %}{{ raise_exception('alternate') }}{% endif %}"
    classifier.tokenizer.chat_template = check + classifier.tokenizer.chat_template
    ids = classifier.encode(PROMPTS[0], "ok")
    assert classifier.tokenizer.decode(ids) == "<|user|><|assistant|>ok<|end|>"


def test_a_model_may_have_no_length_limit(sentiment):
    classifier = Classifier(sentiment, "positive")
    expected = classifier.encode(PROMPTS[0], "ok")
    classifier.model.config.max_position_embeddings = -1
    classifier.tokenizer.model_max_length = int(1e30)
    classifier.use_model(classifier.model, classifier.tokenizer, "positive")
    assert classifier.encode(PROMPTS[0], "ok") == expected


def test_outputs_of_a_regression_are_not_normalized(sentiment):
    classifier = Classifier(sentiment, "positive")
    classifier.model.config.problem_type = "regression"
    expected = logits_without_padding(classifier, "ok")[1:]
    torch.testing.assert_close(classifier(PROMPTS[:1], ["ok"], [False]), expected)


def test_long_text_fits_positions_that_begin_after_the_padding(tmp_path):
    model = RobertaForSequenceClassification(RobertaConfig(**SIZES, num_labels=1))
    classifier = Classifier(save(tmp_path, model))
    assert classifier(PROMPTS[:1], [" good" * 100], [False]).isfinite().all()
    assert classifier.max_tokens == 62


def test_path_may_begin_with_the_home_folder(sentiment, monkeypatch):
    monkeypatch.setenv("HOME", sentiment)
    assert Classifier("~/", "positive").label == 1
    assert Classifier.device_bytes({"model": "~/"}, on_gpu=False) > 0


@pytest.mark.slow
def test_model_that_reads_the_last_position_never_scores_padding(tmp_path):
    torch.manual_seed(0)
    sizes = {"vocab_size": SIZES["vocab_size"], "d_model": 8, "n_layer": 1, "n_head": 1}
    model = XLNetForSequenceClassification(XLNetConfig(**sizes, d_inner=8, num_labels=1))
    classifier = Classifier(save(tmp_path, model))
    alone = [logits_without_padding(classifier, text)[0] for text in TEXTS]
    torch.testing.assert_close(classifier(PROMPTS, TEXTS, [False] * 4), torch.stack(alone))


def test_subclass_that_chooses_its_own_model_has_an_unknown_size():
    assert Classifier.device_bytes({"_target_": "mine.Sentiment"}, on_gpu=False) == 0
