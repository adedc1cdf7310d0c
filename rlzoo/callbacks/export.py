"""Export of the final policy."""

import logging
import tempfile
from pathlib import Path
from typing import Any

from lightning import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import WeightAveraging
from transformers import (
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.algos.base.pretrained import write_policy
from rlzoo.errors import UserError, one_line
from rlzoo.models.lora.adapters import PolicyWeights, lora_layers
from rlzoo.models.model_files import generation_fault
from rlzoo.models.saving import save_policy
from rlzoo.utils.introspection import checked
from rlzoo.utils.own_files import record, require_own
from rlzoo.utils.ranks import all_gather, sharing_errors
from rlzoo.utils.values import PathText

log = logging.getLogger(__name__)

FOLDERS = ("policy", "adapter")


@checked
class Export(Callback):
    """Writes the final policy, tokenizer and prompt template to `policy/`.

    The policy and tokenizer are in Hugging Face format.

    LoRA adapters are merged into the weights, and also written to `adapter/` in peft's format.
    Before training starts, a trial export without weights checks that this will work.

    Args:
        run_dir: the directory in which `policy/` is written.
        tokenizer: the tokenizer to save with the weights.

    Attributes:
        fault: the error of a failed export, which is reported after the run has ended.
    """

    needs_algorithm = True

    def __init__(self, run_dir: PathText, tokenizer: PreTrainedTokenizerBase) -> None:
        self.folder = Path(run_dir).absolute() / "policy"
        self.tokenizer = tokenizer
        self.fault: Exception | None = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        assert isinstance(pl_module, PolicyAlgorithm)
        fault = None
        with sharing_errors():
            if trainer.is_global_zero:
                require_own(self.folder.parent, FOLDERS, "run_dir")
                self.folder.parent.mkdir(parents=True, exist_ok=True)
                fault = check_export(pl_module.policy, self.tokenizer, self.folder.parent)
        # Only rank 0 checked that the policy can be exported. Share the result, so that every rank
        # raises any error.
        fault = all_gather(fault)[0]
        if fault:
            raise UserError(fault)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        assert isinstance(pl_module, PolicyAlgorithm)
        # The averaged weights are the ones that were validated. WeightAveraging loads them in this
        # hook too, but it may come later among the callbacks.
        for callback in vars(trainer)["callbacks"]:
            if isinstance(callback, WeightAveraging):
                WeightAveraging.on_train_end(callback, trainer, pl_module)
        # An error is stored and not raised, since the checkpoint and the summary must still be
        # written.
        fault = self.reserve_folders(pl_module) if trainer.is_global_zero else None
        self.fault = all_gather(fault)[0]
        if self.fault is not None:
            return
        adapter_folder = self.folder.with_name("adapter")
        self.fault = write_policy(pl_module, self.folder, self.tokenizer, adapter_folder)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        loop: Any = pl_module.loop
        # `rlzoo run` and `rlzoo.train` raise the error themselves, after the summary.
        if self.fault is not None and trainer.is_global_zero and not loop.recording.is_given:
            log.error(f"{self.folder} was not written: {self.fault}")

    def reserve_folders(self, algo: PolicyAlgorithm) -> Exception | None:
        """Marks the export folders as written by rlzoo, and returns the error if that fails.

        It fails, for example, if the user has created such a folder during the run.
        """
        try:
            require_own(self.folder.parent, FOLDERS)
            record(self.folder.parent, "policy")
            if lora_layers(algo.policy):
                record(self.folder.parent, "adapter")
        except (UserError, OSError) as error:
            return error
        return None


def check_export(
    policy: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, run_dir: Path
) -> str | None:
    """Tests the export before training starts, so that no compute is wasted if it would fail.

    Everything except the weights is written to a temporary folder.

    Returns:
        An error message with advice, or None if the export works.
    """
    try:
        with tempfile.TemporaryDirectory(dir=run_dir, prefix=".rehearsal-") as folder:
            save_policy(policy, tokenizer, Path(folder), PolicyWeights({}))
    except Exception as error:
        return (
            "The trained policy could not be exported, because its config or tokenizer cannot be"
            f" saved: {type(error).__name__}: {one_line(error)}. Fix the files in model.path, or"
            " disable the export with callbacks.export=null."
        )
    fault = generation_fault(getattr(policy, "generation_config", None))
    if fault:
        log.warning(
            "The model's generation_config.json is inconsistent, so it was copied to policy/ as is:"
            f" {fault}"
        )
    return None
