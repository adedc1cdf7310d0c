"""Makes a run look as if another version of rlzoo had started it."""

import torch


def mark_as_other_version(run_dir):
    file = (run_dir / "checkpoints/last.ckpt").resolve()
    state = torch.load(file, weights_only=True)
    state["callbacks"]["Loop"]["source_digest"] = "another commit"
    torch.save(state, file)
