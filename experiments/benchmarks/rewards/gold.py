"""`rlzoo bench gold`: is every reference answer correct against itself, and no other?

Reads GSM8K, SVAMP and five benchmark files, and grades responses that give each reference answer in
a box, in `<answer>` after thoughts, and as "The answer is X."; then responses that give the
reference answer of another prompt of the same file. The last line is JSON with
    gold_right_share: reference answers that are correct in a box, by the pool as training uses it;
    tagged_right_share, stated_right_share: the same in `<answer>`, and without box or tag;
    gold_symbolic_right_share: the same without the verifier's short cut for equal texts, so that
        every gold has to parse (distinct golds, in this process: these answers are not hostile);
    mismatched_right: pairs of unlike answers that are right, but for the truly equal ones;
    mismatched_truly_equal: pairs that are right and one answer in two spellings;
    unverifiable: golds and pairs on which there was no verdict.
"""

import argparse
import json
import logging
import random
import re
from collections import Counter
from collections.abc import Callable, Sequence
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import check_at_least
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.verdicts import symbolic_verdict
from rlzoo.rewards.math.verifier import VerifierPool

FILES = (  # as data=file reads them, but for what a row needs beside
    "gsm8k/train.jsonl",
    "gsm8k/test.jsonl",
    "benchmarks/math500.jsonl",
    "benchmarks/aime24.jsonl",
    "benchmarks/amc23.jsonl",
    "benchmarks/minerva_math.jsonl",
    "benchmarks/olympiad_bench.jsonl",
    "word_problems/svamp.jsonl",
)
MOST_PRINTED = 20  # pairs of each group
JOINED = {"word_problems/svamp.jsonl": ("Body", "Question")}


class Pair(NamedTuple):
    file: str
    reference_answer: str
    answer: str


def gold_answers(data: Path) -> dict[str, list[str]]:
    """The gold answers of every file in FILES, in the order of the file."""
    answers = {}
    for file in FILES:
        question = JOINED.get(file, "auto")
        prompts = FilePrompts(str(data / file), question, val_fraction=0.0).load("train")
        answers[file] = [prompt.answer for prompt in prompts]
    return answers


def mismatched_pairs(answers: dict[str, list[str]], count: int, seed: int) -> list[Pair]:
    """`count` pairs of unlike answers, each pair within one file, the files in turn."""
    rng = random.Random(seed)
    pairs: list[Pair] = []
    files = list(answers)
    while len(pairs) < count:
        file = files[len(pairs) % len(files)]
        reference_answer, answer = rng.sample(answers[file], 2)
        if reference_answer != answer:
            pairs.append(Pair(file, reference_answer, answer))
    return pairs


def respond(answer: str) -> str:
    return f"Putting the steps together, the answer is \\boxed{{{answer}}}."


def respond_in_tags(answer: str) -> str:
    return f"<think>Is it 3, or \\boxed{{5}}? No.</think>\n<answer>{answer}</answer>"


def respond_in_words(answer: str) -> str:
    return f"We put the steps together. The answer is {answer}."


def same_value(a: str, b: str) -> bool:
    """Whether two unlike texts are one answer, judged without math-verify: spelling or number."""
    a = bare(a)
    b = bare(b)
    return a == b or (number(a) is not None and number(a) == number(b))


def bare(text: str) -> str:
    """The text without spaces, dollar signs and LaTeX's spacing and sizing commands."""
    text = re.sub(r"\\left|\\right|\\[!,;: ]|[\s$]|(?<=\d),(?=\d{3})", "", text)
    return re.sub(r"\\[dt]frac", r"\\frac", text)


def number(text: str) -> Fraction | None:
    r"""The value of 12, -0.5, 3e8, 1/2 or \frac{1}{2}; None for anything else."""
    text = re.sub(r"^(-?)\\frac\{(\d+)\}\{(\d+)\}$", r"\1\2/\3", text)
    if not re.fullmatch(r"-?(\d+/0*[1-9]\d*|\d*\.?\d+([eE][-+]?\d{1,3})?)", text):
        return None
    return Fraction(text)


def failures(
    pool: VerifierPool, pairs: Sequence[Pair], respond: Callable[[str], str]
) -> list[Pair]:
    """The pairs that are not correct if a response gives the answer in this form."""
    verdicts = pool.verify([p.reference_answer for p in pairs], [respond(p.answer) for p in pairs])
    return [p for p, verdict in zip(pairs, verdicts, strict=True) if verdict != Verdict.RIGHT]


def symbolic_failures(pairs: Sequence[Pair]) -> list[Pair]:
    """The pairs that are not right by mathematics alone; for answers that are known to be tame."""
    logging.getLogger("math_verify").setLevel(logging.ERROR)  # it warns that its time-outs are off
    return [
        p for p in pairs if symbolic_verdict(p.reference_answer, respond(p.answer)) != Verdict.RIGHT
    ]


def main(argv: Sequence[str]) -> None:
    """Prints a table by file, every exception, and one line of JSON."""
    parser = argparse.ArgumentParser(prog="rlzoo bench gold")
    parser.add_argument("--data", type=Path, required=True, help="folder of gsm8k/ and benchmarks/")
    parser.add_argument("--pairs", type=int, default=1000, help="mismatched pairs to verify")
    parser.add_argument("--seed", type=int, default=0, help="of the mismatched pairs")
    parser.add_argument("--workers", type=int, default=2, help="verifier processes")
    options = parser.parse_args(argv)
    check_at_least("--workers", options.workers, 1)

    answers = gold_answers(options.data)
    matching = [
        Pair(file, reference_answer, reference_answer)
        for file, reference_answers in answers.items()
        for reference_answer in reference_answers
    ]
    mismatched = mismatched_pairs(answers, options.pairs, options.seed)
    pairs = matching + mismatched
    with VerifierPool(num_workers=options.workers) as pool:
        verdicts = pool.verify(
            [p.reference_answer for p in pairs], [respond(p.answer) for p in pairs]
        )
        untagged = failures(pool, matching, respond_in_tags)
        unstated = failures(pool, matching, respond_in_words)

    failed = [
        p for p, v in zip(matching, verdicts[: len(matching)], strict=True) if v != Verdict.RIGHT
    ]
    distinct = list(dict.fromkeys(matching))
    unparsed = symbolic_failures(distinct)
    judged = list(zip(mismatched, verdicts[len(matching) :], strict=True))
    matched = [p for p, v in judged if v == Verdict.RIGHT]
    unlike = [p for p in matched if not same_value(p.reference_answer, p.answer)]
    groups = {
        "golds": matching,
        "not right": failed,
        "not tagged": untagged,
        "not stated": unstated,
        "not symbolic": unparsed,
        "mismatched": mismatched,
        "unverifiable": [p for p, v in judged if v == Verdict.UNVERIFIABLE],
        "truly equal": [p for p in matched if p not in unlike],
        "wrongly right": unlike,
    }
    print_table(groups)
    summary = {
        "gold_right_share": 1 - len(failed) / len(matching),
        "tagged_right_share": 1 - len(untagged) / len(matching),
        "stated_right_share": 1 - len(unstated) / len(matching),
        "gold_symbolic_right_share": 1 - len(unparsed) / len(distinct),
        "mismatched_right": len(unlike),
        "mismatched_truly_equal": len(matched) - len(unlike),
        "unverifiable": Counter(verdicts)[Verdict.UNVERIFIABLE],
        "golds": len(matching),
        "mismatched": len(mismatched),
    }
    print(json.dumps(summary))


def print_table(groups: dict[str, list[Pair]]) -> None:
    """Counts by file, then pairs of the groups that should be small."""
    counts = {name: Counter(pair.file for pair in pairs) for name, pairs in groups.items()}
    print(f"{'file':<32}" + "".join(f"{name:>15}" for name in counts))
    for file in FILES:
        print(f"{file:<32}" + "".join(f"{count[file]:>15}" for count in counts.values()))
    for name, pairs in groups.items():
        if name not in ("golds", "mismatched"):
            for pair in pairs[:MOST_PRINTED]:
                print(
                    f"{name}: {pair.file}: gold {pair.reference_answer!r}, answer {pair.answer!r}"
                )
