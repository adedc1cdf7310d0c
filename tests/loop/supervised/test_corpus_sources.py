"""No source or instruction of a supervised corpus gets lost."""

import pytest

from rlzoo.algos.base.pretrained import applied_template
from rlzoo.data.lazy import SourceIndex
from rlzoo.data.mixture import Mixture
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.loop.supervised.data import SFTDataModule
from rlzoo.loop.supervised.mixed_corpus import MixedCorpusOrder
from rlzoo.types import Prompt
from rlzoo.types.sources import Source
from tests.rollouts.without_engine import TOKENIZER


def test_source_that_would_never_train_is_refused():
    with pytest.raises(UserError, match="'rare'"):
        MixedCorpusOrder(SourceIndex.from_names(["usual", "rare"]), {"usual": 1, "rare": 1e-5}, 0)


def test_saved_template_has_the_instruction_of_the_corpus():
    source = ArithmeticPrompts(template=PromptTemplate(system="Add.", only_with_answer=True))
    source.load = lambda split: [Prompt("unsolved", "2+2", "")]
    data = SFTDataModule(source, TOKENIZER, corpus=[("1+1", "2")])
    assert applied_template(data)["system"] == "Add."


def test_advice_names_the_key_of_a_source_without_latin_letters():
    first, second = ArithmeticPrompts(), ArithmeticPrompts()

    def read(source):
        if source is second:
            raise UserError("Set data.path.")
        return ["prompt"]

    with pytest.raises(UserError, match=r"data\.sources\.source_2\.path"):
        Mixture({"数学": Source(first), "代码": Source(second)}).read_each("train", read)
