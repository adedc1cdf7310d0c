"""A record of what a result depends on: settings, code, files and the model.

Runs, studies, evaluations and curations each store one.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

import rlzoo
from rlzoo.declarations import Effect
from rlzoo.migration import SCHEMA
from rlzoo.models.policy import load_policy
from rlzoo.records.descriptions import Describer
from rlzoo.records.digests import code_digests, file_digests
from rlzoo.records.effects import (
    ACTIONS,
    ALLOW,
    RESUMES,
    Caller,
    declared_effects,
    effect_of,
    parts_without_verdict,
)
from rlzoo.utils.plain_values import leaves

# Matches the keys of the files that a curation reads, which may lie in the folder of its results.
CURATION_INPUT = re.compile(r"curate\.\w+\.(model|suites\..+)")


@dataclass(frozen=True)
class Record:
    """A snapshot of the inputs that a result depends on.

    It holds plain values, so a checkpoint or a JSON file can store it.

    Attributes:
        settings: the nested settings, under the same keys as on the command line. Most nodes also
            list the arguments that were left at their defaults.
        effects: the `Effect` value that a signature declares for each setting, by dotted key.
        implied: the keys whose values the settings do not state: defaults filled in from
            signatures, and objects passed from Python. Defaults from conf/ count as stated.
        digests: the digests of the model, and those of user modules and files by their paths.
        version: the rlzoo version that wrote the record. It is empty if the record was converted
            from an older format.
        config: the run's configuration, in the form that `rlzoo run --config` takes. It is None for
            a run in a user's own Trainer, and for studies, evaluations and curations.
        working_directory: the directory in which the relative paths of a training run begin. It
            is None in other records.
        schema: the number of the stored format, which can change between two releases.
    """

    settings: dict[str, Any] = field(default_factory=dict)
    effects: dict[str, str] = field(default_factory=dict)
    implied: list[str] = field(default_factory=list)
    digests: dict[str, Any] = field(default_factory=dict)
    version: str = ""
    config: dict[str, Any] | None = None
    working_directory: str | None = None
    schema: int = 0

    @classmethod
    def from_dict(cls, stored: Mapping[str, Any]) -> Self:
        return cls(**{x.name: stored[x.name] for x in fields(cls) if x.name in stored})

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    def declared_effects(self) -> dict[str, Effect]:
        parts = dict.fromkeys(parts_without_verdict(self.settings), Effect.REWARDS)
        return parts | {key: Effect(value) for key, value in self.effects.items()}


def make_record(
    settings: Mapping[str, Any],
    caller: Caller,
    *,
    run_dir: str | None = None,
    implied: Sequence[str] = (),
) -> Record:
    """Takes a snapshot of `settings`, with hashes of the code and files that they refer to.

    `caller` is the operation that will compare the snapshot, and decides what is hashed.

    For a resume, files get no digests, because the data module compares the prompts themselves.

    Args:
        settings: the resolved settings, under the keys of the command line. They may contain
            objects.
        run_dir: the run's directory. A setting with a path inside it names an output, and is not
            compared.
        implied: keys to mark as implied (see `Record`), in addition to those that this function
            finds.
    """
    describer = Describer()
    described = describer.describe("", without_policy(settings, settings.get("model")))
    effects = describer.effects
    # `load_policy` declares what a change of each `model.*` setting affects. These declarations
    # also apply if a user's function builds the policy, because that function receives the same
    # settings.
    if "model" in described:
        effects = {
            f"model.{name}": x for name, x in declared_effects(load_policy).items()
        } | effects
    effects |= dict.fromkeys(keys_of_outputs(described, run_dir), Effect.NOTHING)

    def counts(key: str) -> bool:
        return ACTIONS[effect_of(key, effects)][caller] is not ALLOW

    texts = [(key, text) for key, text in texts_in(described) if counts(key)]
    definitions = [definition for key, definition in describer.definitions if counts(key)]
    digests = code_digests([text for _, text in texts], definitions)
    if caller not in RESUMES:
        digests |= file_digests(texts)
    return Record(
        settings=described,
        effects={key: effect.value for key, effect in effects.items()},
        implied=[*implied, *describer.implied],
        digests=dict(sorted(digests.items())),
        version=rlzoo.__version__,
        working_directory=os.getcwd() if caller in RESUMES else None,
        schema=SCHEMA,
    )


def without_policy(node: Any, model: Any) -> Any:
    """Returns the settings without any `policy` argument that merely repeats the `model` group."""
    if not isinstance(node, Mapping):
        return node
    return {
        name: without_policy(child, model)
        for name, child in node.items()
        if name != "policy" or child != model
    }


def keys_of_outputs(settings: Mapping[str, Any], run_dir: str | None) -> list[str]:
    if run_dir is None:
        return []
    texts = ((key, value) for key, value in leaves(settings) if isinstance(value, str))
    inside = (key for key, text in texts if f"{text}/".startswith(f"{run_dir}/"))
    return [key for key in inside if not CURATION_INPUT.fullmatch(key)]


def texts_in(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yields each string in nested settings, with its dotted key."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, list):
        for item in value:
            yield from texts_in(item, key)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from texts_in(item, f"{key}.{name}" if key else name)
