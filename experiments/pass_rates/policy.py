"""A stand-in for a model, whose responses are correct as often as its records say."""

from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from experiments.pass_rates.records import Record
from rlzoo.samplers.rates import beta_parameters, moments
from rlzoo.testing.samplers.simulation import SimulatedPolicy

MIN_HALVED = 16  # Fewer responses to a question are not split into two halves.
WINDOW = 4  # A rate in a recorded run is the mean over passes that are at most this far away.


class RecordedPolicy(SimulatedPolicy):
    """Responds at the recorded rates. Without recorded lengths, every response has one token.

    A prompt's id is its index in the records.

    Attributes:
        rates: [questions, passes] probabilities of a correct response.
        oracle_rates: [questions, passes] what the oracle knows of them. They come from the other
            half of the records, if these can be halved.
        data_pass: the column of both that holds now.
    """

    def __init__(self, records: Sequence[Record], seed: int) -> None:
        rng = np.random.default_rng(seed)
        if len(records[0].num_correct) > 1:
            self.rates = run_rates(records, parity=seed % 2)
            self.oracle_rates = run_rates(records, parity=1 - seed % 2)
        elif min(record.num_responses for record in records) >= MIN_HALVED:
            self.rates, self.oracle_rates = halved_rates(records, rng)
        else:
            self.rates = posterior_rates(records, rng)
            self.oracle_rates = self.rates
        self.data_pass = 0
        ids = [*map(str, range(len(records)))]
        super().__init__(ids, self.rates[:, 0], [record.lengths or (1,) for record in records])

    def move_to(self, data_pass: int) -> None:
        """Takes the rates of a pass. A model that was not trained has the same in all."""
        self.data_pass = min(data_pass, self.rates.shape[1] - 1)
        self.pass_rates = self.rates[:, self.data_pass]


def run_rates(records: Sequence[Record], parity: int) -> np.ndarray:
    """Returns [questions, passes] moving means of the rates in the even or the odd passes."""
    passes = np.arange(min(len(record.num_correct) for record in records))
    rates = np.array([np.divide(x.num_correct[: len(passes)], x.num_responses) for x in records])
    weights = (abs(passes[:, None] - passes) <= WINDOW) & (passes[:, None] % 2 == parity)
    return np.asarray(rates @ weights / weights.sum(0))


def halved_rates(
    records: Sequence[Record], rng: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the [questions, 1] rates in each of two random halves of the responses."""
    correct, total = counts(records)
    half = total // 2
    first = rng.hypergeometric(correct, total - correct, half)
    return (first / half)[:, None], ((correct - first) / (total - half))[:, None]


def posterior_rates(records: Sequence[Record], rng: np.random.Generator) -> np.ndarray:
    """Returns [questions, 1] samples of the rates, under a Beta prior fitted to each task."""
    correct, total = counts(records)
    rates = correct / total
    for rows in rows_by_task(records).values():
        if 0 < correct[rows].sum() < total[rows].sum():
            a, b = beta_parameters(moments(correct[rows], total[rows]))
            rates[rows] = rng.beta(a + correct[rows], b + total[rows] - correct[rows])
    return np.asarray(rates[:, None])


def counts(records: Sequence[Record]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the [questions] numbers of correct responses and of all responses."""
    correct = np.array([record.num_correct[0] for record in records])
    return correct, np.array([record.num_responses for record in records])


def rows_by_task(records: Sequence[Record]) -> dict[str, list[int]]:
    rows = defaultdict[str, list[int]](list)
    for row, record in enumerate(records):
        rows[record.task].append(row)
    return rows
