"""Loads prompts from files or the Hugging Face hub, and splits them into train, val and test."""

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

import numpy as np

from rlzoo.data.answers import ANY, ANY_OF
from rlzoo.data.bad_rows import OnBadRow
from rlzoo.data.columns import AUTO, OPTIONAL, REQUIRED, Columns
from rlzoo.data.detection import detect_layout
from rlzoo.data.files import has_splits, path_text
from rlzoo.data.lazy import Array, LazyPrompts, SourceIndex, uniform
from rlzoo.data.option_index import INDEX_FORMATS
from rlzoo.data.rows import RowReader
from rlzoo.data.source_column import column_weights, read_sources
from rlzoo.data.table_scan import TableScan, scan
from rlzoo.data.tables import Table, open_table
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.utils.introspection import checked
from rlzoo.utils.rng import derive_seed
from rlzoo.utils.values import AtLeast0, AtLeast1, PathText, Seed, ShareBelow1, Text

log = logging.getLogger(__name__)

# A split with more prompts than this creates them lazily, on access.
MAX_EAGER = 10_000

ChoiceFormat = Literal["letter", "index", "index_from_1", "option"]
TextFormat = Literal["plain", "boxed", "hashes", "sentence", "any_of", "first", "all"]
AnswerFormat = Literal["auto", "any", TextFormat, ChoiceFormat]


@checked
class FilePrompts:
    """Loads prompts from files or from the Hugging Face hub.

    Args:
        path: the training prompts: a file, a folder, a pattern (`train-*.parquet`), OWNER/NAME on
            the Hugging Face hub, or a list of these.
        question_column: the column with the question. Dots index into nested dicts and lists
            (`messages.0.content`), and several columns are joined by a space or a line break. For
            this and the other column settings except `id_column`, `auto` detects the column.
        answer_column: the column with the reference answer; None for a reward that needs none.
            `optional` detects the column, and accepts data or single rows without one.
        subset, revision, split: select the configuration, version and split of a data set on the
            hub. Files have no splits.
        val_split, test_split: the names of the splits to read from `val_path` and `test_path`, or
            else from `path`. If neither a path nor a name is given, the split is held out of the
            training prompts by a hash of question and seed. If the name equals `split`, that split
            has all prompts, including the training prompts, which benchmarks need.
        solution_column: the column with worked solutions. If it is also the answer column, in
            GSM8K's `####` format, the solutions lose their calculator notes (`<<48/2=24>>`) and get
            the answer in a box.
        tolerance_column: the column that says how far a number may be from the reference answer and
            still be correct.
        options_column: the multiple-choice options, as one column with a list or as one column per
            option.
        system_column: the column with system prompts. A row that has one is treated as a complete
            chat.
        tools_column, template_arguments_column: the columns that are passed to the chat template:
            tool schemas, and a dict such as `{"enable_thinking": false}`.
        source_column: the column that names each row's data set, if the file mixes several; `auto`
            uses `data_source`.
        weights: each source's share of the training prompts; None weights the sources by size.
        on_bad_row: what to do with a row that is invalid, lacks a question or an answer, repeats
            another row's id, or has a question with conflicting answers. `error` stops, and `skip`
            leaves such rows out and logs them. `auto` skips them in the training data if they are
            under 1% of its rows, and otherwise stops. Rows with the same question and answer count
            as one prompt.
        min_val_prompts: at least this many prompts are held out for validation, but this minimum is
            capped at a fifth of all prompts.
        val_prompts, max_prompts: the maximum number of prompts in the validation split, and in any
            split. The subset is chosen by the seed; None keeps all.
        environment: the environment class that reads the other columns, if there is one.
        image_column: one or more columns whose cells hold an image or a list of images, as paths,
            bytes, data URLs or web addresses. `auto` takes a column with a usual name, such as
            `image`. A run with a vision model sets `any`, which falls back to the image columns
            that the text's placeholders name, or to the only image column.
        image_folder: the folder against which relative image paths are resolved; None tries the
            data file's folder, and then the working directory.
        fetch_images: whether images are downloaded from their web addresses.
        skip_totals: whether to leave out the last row of a CSV file if it holds the column sums.

    Raises:
        UserError: no path is set, or the fractions leave no training prompts. `load` raises it for
            a file that cannot be used.
    """

    def __init__(
        self,
        path: PathText | tuple[PathText, ...] | None,
        question_column: Text | tuple[Text, ...] = AUTO,
        answer_column: Text | None = AUTO,
        *,
        subset: Text | None = None,
        split: Text | None = None,
        revision: Text | None = None,
        val_path: PathText | tuple[PathText, ...] | None = None,
        val_split: Text | None = None,
        test_path: PathText | tuple[PathText, ...] | None = None,
        test_split: Text | None = None,
        val_fraction: ShareBelow1 = 0.05,
        test_fraction: ShareBelow1 = 0.0,
        solution_column: Text | None = AUTO,
        id_column: Text | None = None,
        tolerance_column: Text | None = None,
        options_column: Text | tuple[Text, ...] | None = AUTO,
        system_column: Text | None = AUTO,
        tools_column: Text | None = AUTO,
        template_arguments_column: Text | None = AUTO,
        image_column: Text | tuple[Text, ...] | None = AUTO,
        image_folder: PathText | None = None,
        fetch_images: bool = False,
        source_column: Text | None = AUTO,
        weights: Mapping[str, Any] | Sequence[float] | None = None,
        file_format: Literal["auto", "jsonl", "parquet", "csv", "arrow", "text"] = "auto",
        answer_format: AnswerFormat = "auto",
        skip_totals: bool = True,
        on_bad_row: OnBadRow = "auto",
        max_prompts: AtLeast1 | None = None,
        val_prompts: AtLeast1 | None = None,
        min_val_prompts: AtLeast0 = 8,
        environment: Text | None = None,
        seed: Seed = 0,
        template: PromptTemplate | None = None,
    ) -> None:
        if path is None and test_path is None:
            raise UserError(
                "data.path is not set. Use data.path=FILE, or data.path=OWNER/NAME for a dataset "
                "on the Hugging Face Hub."
            )
        if val_fraction + test_fraction >= 1:
            raise UserError(
                f"data.val_fraction={val_fraction} and data.test_fraction={test_fraction} leave no"
                " training prompts: their sum must be below 1."
            )
        self.template = template or PromptTemplate()
        if system_column not in (AUTO, None) and not self.template.apply_chat_template:
            raise UserError(
                f"data.system_column={system_column} needs a chat template. Choose a different "
                "data/template, or combine the columns in data.question_column."
            )
        self.columns = Columns(
            (question_column,) if isinstance(question_column, str) else tuple(question_column),
            answer_column,
            answer_format,
            solution_column,
            id_column,
            tolerance_column,
            (options_column,) if isinstance(options_column, str) else tuple(options_column or ()),
            is_raw=not self.template.apply_chat_template,
            system=system_column,
            tools=tools_column,
            template_arguments=template_arguments_column,
            image=image_column if isinstance(image_column, str | None) else tuple(image_column),
        )
        self.image_folder = image_folder
        self.fetch_images = fetch_images
        self.paths = {
            split_name: value if value is None or isinstance(value, str) else tuple(value)
            for split_name, value in (("train", path), ("val", val_path), ("test", test_path))
        }
        self.splits = {"train": split, "val": val_split, "test": test_split}
        self.source_column = source_column
        self.source_weights = column_weights(weights)
        self.subset = subset
        self.revision = revision
        self.file_format = file_format
        self.skip_totals = skip_totals
        self.fractions = {"val": val_fraction, "test": test_fraction}
        self.on_bad_row = on_bad_row
        self.seed = seed
        self.max_prompts = max_prompts
        self.val_prompts = val_prompts
        self.min_val_prompts = min_val_prompts
        self.needs_solution = False
        self.drops_long_rows = False
        # An environment reads the whole row, so rows that differ in any column are different
        # prompts.
        self.needs_row = environment is not None
        self._tables: dict[Any, tuple[Table, RowReader]] = {}  # keyed by path and split
        self._scans: dict[Table, TableScan] = {}
        # Maps each table that has been read to the source data set of each valid row.
        self._sources: dict[Table, SourceIndex | None] = {}

    def require(self, solution: bool | None = None, row: bool = False) -> None:
        """Declares that the run needs worked solutions, or all columns of each row.

        `solution=None` keeps the earlier choice. After a change, the files are read again.
        """
        before = self.needs_solution, self.needs_row
        if solution is not None:
            self.needs_solution = solution
        self.needs_row |= row
        if before != (self.needs_solution, self.needs_row):
            self.forget_tables()

    def forget_tables(self) -> None:
        for cache in (self._tables, self._scans, self._sources):
            cache.clear()

    def drop_long_rows(self, drop: bool = True) -> None:
        """Sets whether a row over the size limits is dropped instead of raising an error."""
        if drop != self.drops_long_rows:
            self._scans.clear()
            self._sources.clear()
        self.drops_long_rows = drop

    def locate(self, prompt: Prompt) -> str | None:
        """Returns the file and line of a prompt that `load` has returned."""
        for table, rows in self._scans.items():
            for index in rows.rows[rows.prompts.questions == np.uint64(prompt.row_key)]:
                return table.location(int(index))
        return None

    def look_for_images(self) -> None:
        """Makes `image_column=auto` search all columns for images, for a vision-language model.

        It does so by changing the value to `any`.
        """
        if self.columns.image == AUTO:
            self.columns = self.columns._replace(image=ANY)
            self.forget_tables()

    def index_format(self) -> str | None:
        """Returns how the splits that are already open number their options, if they do."""
        layouts = (reader.layout for _, reader in self._tables.values())
        formats = (columns.answer_format for layout in layouts for columns in layout.variants)
        return next((name for name in formats if name in INDEX_FORMATS), None)

    def load(self, split: str) -> Sequence[Prompt]:
        """Returns the prompts of `train`, `val` or `test`, in file order.

        Raises:
            UserError: a file or column is missing or unreadable, `on_bad_row` doesn't allow
                skipping the invalid rows, or the split has no prompts.
        """
        is_evaluated = split != "train" and self.is_separate(split)
        table, reader = self.scan_split(split, is_evaluated)
        rows = self._scans[table]
        indices = self.split_indices(rows, split)
        if not len(indices):
            fix = f"Raise data.{split}_fraction or set data.{split}_path."
            if split == "train":
                fix = "Lower data.val_fraction or add rows. Duplicate rows are counted once."
            raise UserError(f"The {split} split of {self.paths['train']} has no prompts. {fix}")

        sources = self._sources[table]
        sources = sources and sources.at(indices)

        def create(chosen: Array) -> list[Prompt]:
            source_rows = table.rows(rows.rows[indices[chosen]].tolist())
            prompts = [reader.prompt(row) for row in source_rows if row is not None]
            if sources is None:
                return prompts
            names = (sources.names[code] for code in sources.codes[chosen])
            return [replace(p, source=name) for p, name in zip(prompts, names, strict=True)]

        prompts = LazyPrompts(rows.prompts.at(indices), create, sources, rows.has_images)
        return prompts[:] if len(prompts) <= MAX_EAGER else prompts

    def separate_test_prompts(self) -> Sequence[Prompt]:
        """Returns the test prompts that may overlap with the training prompts.

        A test split that is held out of the training data can't overlap. A benchmark's preset has
        no separate one either: it names the whole data set, or a split that a local copy lacks.
        """
        if self.paths["test"] is None and self.splits["test"] in (None, self.splits["train"]):
            return ()
        try:
            return self.load("test")
        except UserError:
            # A test set that can't be read gets no score. `Trainer.test` reports the error.
            return ()

    def scan_split(self, split: str, is_evaluated: bool) -> tuple[Table, RowReader]:
        """Validates the table that holds a split, and returns it with its row reader.

        Args:
            is_evaluated: whether the table is for evaluation. `on_bad_row=auto` then skips no rows,
                since a score on fewer questions is not comparable with others.
        """
        table, reader = self.open_split(split if self.is_separate(split) else "train")
        is_strict = is_evaluated and self.on_bad_row == "auto"
        if table not in self._sources or (is_strict and self._scans[table].has_skipped_rows):
            is_main = split == "train" or self.paths[split] is None or self.paths["train"] is None
            needs_sources = is_main and not any(self._sources.values())
            on_bad_row = "error" if is_strict else self.on_bad_row
            self._scans[table] = scan(table, reader, on_bad_row, self.drops_long_rows)
            self._sources[table] = self.find_sources(table, needs_sources)
        return table, reader

    def find_sources(self, table: Table, is_required: bool) -> SourceIndex | None:
        """Returns each valid row's source data set; None if the table is not a mixture.

        A table with only one data set still gets a result if `weights` is set, or if an earlier
        table has several.

        Args:
            is_required: whether the table must have the column that the settings ask for.
        """
        column = self.source_column
        sources = None if column is None else read_sources(table, column, is_required)
        if sources is None:
            if self.source_weights and is_required:
                raise UserError(
                    f"data.weights={self.source_weights}: {table.name} has no source column. Set "
                    "data.source_column, or list several datasets: data=[A,B]."
                )
            return None
        sources = sources.at(self._scans[table].rows)
        has_several = len(sources.indices()) > 1 or any(self._sources.values())
        return sources if has_several or self.source_weights else None

    def is_separate(self, split: str) -> bool:
        """Returns whether a split has its own path or split name.

        Otherwise the split is held out of the training data.
        """
        return self.paths[split] is not None or self.splits[split] is not None

    def split_indices(self, rows: TableScan, split: str) -> Array:
        """Returns the indices of a split's prompts among the valid rows of a table."""
        indices = np.arange(len(rows.rows))
        if not self.is_separate(split) or split == "train":
            position = uniform(rows.prompts.questions, derive_seed(self.seed, "split"))
            names = np.full(len(indices), "train")
            # Each question is hashed to a number in [0, 1). Test takes the highest numbers and
            # validation the lowest, so that a larger test split does not change the validation
            # split.
            if not self.is_separate("test"):
                names[position >= 1 - self.fractions["test"]] = "test"
            if not self.is_separate("val"):
                names[position < self.fractions["val"]] = "val"
                if self.fractions["val"] > 0:
                    count = min(self.min_val_prompts, max(1, len(names) // 5), len(names) - 1)
                    # Select by hash value, so that all rows with the same question (but different
                    # solutions) stay in one split.
                    names[np.isin(position, np.sort(position)[:count])] = "val"
            indices = indices[names == split]
        limits = [self.max_prompts, self.val_prompts if split == "val" else None]
        limit = min((limit for limit in limits if limit is not None), default=len(indices))
        if limit >= len(indices):
            return indices
        if split == "val" and limit == self.val_prompts:
            log.info(
                f"Validation uses data.val_prompts={limit} of {len(indices):,} prompts; the others"
                " are unused (data.val_fraction, data.val_path)."
            )
        order = uniform(rows.prompts.ids[indices], derive_seed(self.seed, "choice"))
        return indices[np.sort(np.argsort(order, kind="stable")[:limit])]

    # Methods that open the table of a split

    def image_folders(self, table: Table) -> tuple[str, ...]:
        """Returns the folders against which a table's relative image paths are resolved."""
        folders = [os.path.dirname(file.name) for file in table.files]
        if self.image_folder is not None:
            folders = [os.path.expanduser(self.image_folder)]
        return tuple(dict.fromkeys(map(os.path.abspath, folders)))

    def open_split(self, split: str) -> tuple[Table, RowReader]:
        """Returns the table and the row reader of a split, and opens each table only once."""
        path = self.paths[split]
        name = self.splits[split]
        key = f"{split}_path"
        options: dict[str, Any] = {"subset": self.subset, "revision": self.revision}
        if split == "train" or path is None:
            path = self.paths["train"]
            key = "path"
            if path is None:
                raise UserError("data.path is not set. Use data.path=FILE.")
            if name != self.splits["train"] and not has_splits(path):
                raise UserError(
                    f"data.{split}_split={name}: a file such as data.path={path_text(path)} has no"
                    f" splits. Set data.{split}_path=FILE."
                )
        elif self.paths["train"] not in (None, path):
            options = {}
        # Without a split name, a folder or hub data set has other files for each purpose.
        has_own_files = name is None and has_splits(path)
        origin = path, name, split if has_own_files else None
        if origin not in self._tables:
            options |= {"purpose": split, "split": name, "file_format": self.file_format}
            columns = {*self.columns.question, self.columns.answer or AUTO} - {AUTO, OPTIONAL}
            options |= {"skip_totals": self.skip_totals, "columns": tuple(sorted(columns))}
            table = open_table(path, key, **options)
            needs_solution = self.needs_solution and split == "train"
            settings = self.columns
            if self.needs_solution and settings.answer == AUTO:
                settings = settings._replace(answer=OPTIONAL)
            if self.needs_solution and settings.solution == AUTO:
                settings = settings._replace(solution=REQUIRED)
            folders = self.image_folders(table)
            has_episodes = self.needs_row and not self.needs_solution
            # The settings name the training data's columns, whichever split is opened first.
            is_main = self.paths["train"] in (None, path)
            is_first = is_main and not self._tables
            is_first |= split == "train"
            layout = detect_layout(
                table, settings, is_first, folders, has_episodes, self.index_format()
            )
            # Rows may lack an answer if the answer column is optional, or if `answer_format=any`.
            # With `any`, only reward functions read the answers, and each function may apply to
            # only some rows. With `on_bad_row=skip`, an answer is required even in these two cases.
            is_optional = settings.answer == OPTIONAL or settings.answer_format == ANY
            needs_answer = not is_optional or self.on_bad_row == "skip"
            reader = RowReader(
                layout,
                needs_solution,
                self.needs_row,
                self.needs_solution,
                needs_answer,
                folders,
                self.fetch_images,
                searches_answers=settings.answer_format != ANY,
                has_declared_lists=settings.answer_format == ANY_OF,
            )
            self._tables[origin] = table, reader
        return self._tables[origin]
