"""Mixes several data sets, each with its own prompt template (docs/data.md)."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from rlzoo.data.lazy import Array, LazyPrompts, PromptIndex, SourceIndex, as_lazy
from rlzoo.data.overlap import separate_test_prompts
from rlzoo.data.templates import PromptSource, PromptTemplate, encode_split
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.types.sources import (
    SOURCE_COLUMN,
    Source,
    check_names,
    checked_weights,
    naming_source,
    source_keys,
)
from rlzoo.utils.introspection import checked
from rlzoo.utils.plain_values import unescape

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@checked
class Mixture:
    """The prompt source behind `data=mixture`, which combines several data sets.

    Each prompt records the name of its source. Its id begins with that name as `source_key` spells
    it, so the source `a/b` gives ids such as `a_b/ID`.

    Args:
        sources: maps a name to a `Source` whose data is a `PromptSource`. If the `Source` has a
            name itself, that name is used.
        template: the prompt template that is saved with an exported policy; None uses the first
            source's.

    Attributes:
        source_weights: the weight of each source by name; None if sources are weighted by size.
    """

    def __init__(self, sources: Mapping[str, Any], template: PromptTemplate | None = None) -> None:
        names = [unescape(source.name or key) for key, source in sources.items()]
        check_names(names)
        named = dict(zip(names, sources.values(), strict=True))
        for name, source in named.items():
            check_built(name, source)
        self.sources: dict[str, PromptSource] = {name: x.data for name, x in named.items()}
        self.source_weights = checked_weights({name: x.weight for name, x in named.items()})
        self.keys = source_keys(names)
        templates = {name: source.template for name, source in self.sources.items()}
        self.template: PromptTemplate = TemplateBySource(template or templates[names[0]], templates)

    def require(self, solution: bool | None = None, row: bool = False) -> None:
        """Tells the data sets that the run needs worked solutions, or all columns of each row.

        Data sets without a `require` method are skipped. See `FilePrompts.require`.
        """
        for source in self.sources.values():
            if hasattr(source, "require"):
                source.require(solution=solution, row=row)

    def drop_long_rows(self, drop: bool = True) -> None:
        """Tells each file-based data set whether to drop rows that exceed the size limits."""
        for source in self.sources.values():
            if hasattr(source, "drop_long_rows"):
                source.drop_long_rows(drop)

    def locate(self, prompt: Prompt) -> str | None:
        """Returns the file and line that a prompt comes from, or None if they are unknown."""
        source = self.sources.get(prompt.source or "")
        return source.locate(prompt) if source and hasattr(source, "locate") else None

    def look_for_images(self) -> None:
        """Tells each file-based data set to search all its columns for images.

        See `FilePrompts.look_for_images`.
        """
        for source in self.sources.values():
            if hasattr(source, "look_for_images"):
                source.look_for_images()

    def load(self, split: str) -> Sequence[Prompt]:
        """Loads a split from every data set, and concatenates the prompts."""
        parts = self.read_each(split, lambda source: source.load(split))
        joined = self.join({name: as_lazy(prompts) for name, prompts in parts.items()})
        is_lazy = any(isinstance(prompts, LazyPrompts) for prompts in parts.values())
        return joined if is_lazy else joined[:]

    def separate_test_prompts(self) -> list[Prompt]:
        """Returns those of all data sets; see `FilePrompts.separate_test_prompts`."""
        prompts = list[Prompt]()
        for name, source in self.sources.items():
            with naming_source(name, self.sources):
                prompts += (self.label(name, x) for x in separate_test_prompts(source))
        return prompts

    def encode(self, split: str, *arguments: Any) -> LazyPrompts:
        """Tokenizes a split of every data set with `encode_split`, and concatenates the results.

        Only the training split of a large source is rendered lazily, on access.
        """
        return self.join(self.read_each(split, lambda x: encode_split(x, split, *arguments)))

    def read_each(self, split: str, read: Callable[[PromptSource], Any]) -> dict[str, Any]:
        parts = {}
        for name, source in self.sources.items():
            with naming_source(name, self.sources):
                parts[name] = read(source)
                if not len(parts[name]):
                    raise UserError(
                        f"its {split} split has no prompts. Add prompts or remove the source."
                    )
        return parts

    def join(self, parts: Mapping[str, LazyPrompts]) -> LazyPrompts:
        """Concatenates the prompts of all data sets.

        The id hashes stay those of the original ids, without the source's prefix.
        """
        sizes = [len(prompts) for prompts in parts.values()]
        starts = np.cumsum([0, *sizes])
        columns = zip(*(prompts.hashes for prompts in parts.values()), strict=True)
        hashes = PromptIndex(*map(np.concatenate, columns))
        sources = SourceIndex((*parts,), np.arange(len(parts), dtype=np.int16).repeat(sizes))
        creators = [prompts.create for prompts in parts.values()]
        has_images = any(prompts.has_images for prompts in parts.values())
        joined = LazyPrompts(hashes, partial(self.create, creators, starts), sources, has_images)
        if any(prompts.hashes_as_loaded for prompts in parts.values()):
            loaded = (prompts.hashes_as_loaded or prompts.hashes for prompts in parts.values())
            joined.hashes_as_loaded = PromptIndex(*map(np.concatenate, zip(*loaded, strict=True)))
        return joined

    def create(self, creators: Sequence[Any], starts: Array, indices: Array) -> list[Prompt]:
        """Creates the prompts at `indices`, which count across the concatenated data sets.

        `starts` holds the index at which each source begins.
        """
        owners = np.searchsorted(starts, indices, side="right") - 1
        prompts: dict[int, Prompt] = {}
        for owner, name in enumerate(self.sources):
            if len(own := indices[owners == owner]):
                created = (self.label(name, p) for p in creators[owner](own - starts[owner]))
                prompts |= zip(own.tolist(), created, strict=True)
        return [prompts[index] for index in indices.tolist()]

    def label(self, name: str, prompt: Prompt) -> Prompt:
        row = {**prompt.row, SOURCE_COLUMN: prompt.row.get(SOURCE_COLUMN) or name}
        return replace(prompt, id=f"{self.keys[name]}/{prompt.id}", row=row, source=name)


def check_built(name: str, source: Source) -> None:
    """Raises a UserError if a data set is passed with arguments that `Mixture` does not support."""
    others = source.arguments.keys() - {"data", "weight", "name"}
    if others or not hasattr(source.data, "load"):
        raise UserError(
            f"Mixture expects a PromptSource object and a weight for source {name!r}, not "
            f"{', '.join(sorted(others)) or 'a name or rows'}. For other inputs, use "
            "RolloutDataModule({NAME: Source(...)})."
        )
    column = getattr(source.data, "source_column", None)
    if getattr(source.data, "source_weights", None) or column not in (None, "auto"):
        raise UserError(
            f"Source {name!r} is itself a mixture, and mixtures can't be nested. Remove its "
            "weights and source_column, or split its file."
        )


class TemplateBySource(PromptTemplate):
    """A prompt template for mixtures: it renders each prompt with its data set's template.

    Its attributes are copied from `main`, which also renders prompts that have no source.
    """

    def __init__(self, main: PromptTemplate, templates: Mapping[str, PromptTemplate]) -> None:
        vars(self).update(vars(main))
        self.main = main
        self.templates = dict(templates)

    def of_source(self, source: str | None) -> PromptTemplate:
        return self.templates.get(source or "", self.main)

    def add_tools(self, *arguments: Any, **keywords: Any) -> None:
        for template in (self.main, *self.templates.values()):
            template.add_tools(*arguments, **keywords)

    def remove_tools(self) -> None:
        for template in (self.main, *self.templates.values()):
            template.remove_tools()

    def encode(
        self,
        prompts: Sequence[Prompt],
        tokenizer: PreTrainedTokenizerBase,
        max_prompt_tokens: int,
        on_too_long: Literal["error", "drop", "keep"] = "error",
    ) -> list[Prompt]:
        # In supervised data, the solutions of one question share an id.
        encoded: dict[str, deque[Prompt]] = defaultdict(deque)
        for name in dict.fromkeys(prompt.source for prompt in prompts):
            own = [prompt for prompt in prompts if prompt.source == name]
            rendered = self.of_source(name).encode(own, tokenizer, max_prompt_tokens, on_too_long)
            for prompt in rendered:
                encoded[prompt.id].append(prompt)
        return [encoded[prompt.id].popleft() for prompt in prompts if encoded[prompt.id]]
