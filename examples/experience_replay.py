"""GRPO with experience replay: rlzoo run algo=examples.experience_replay.Replay data.num_train=256

As in RLEP (arXiv:2507.07451), earlier correct responses join the group of their question. RLEP
collects them with the policy of a first run and samples from them. This example uses the latest
correct responses of the current run.
"""

from typing import Any

from rlzoo import GRPO
from rlzoo.types import Rollouts, StoredResponse


class Replay(GRPO):
    def __init__(self, *args: Any, num_replayed: int = 2, **options: Any) -> None:
        super().__init__(*args, **options)
        self.num_replayed = num_replayed
        # The replay buffer. It maps each prompt id to its correct responses, latest first.
        self.pool: dict[str, list[StoredResponse]] = {}

    def stored_responses(self, rollouts: Rollouts) -> list[StoredResponse]:
        replayed = [x for prompt in rollouts.prompts for x in self.pool.get(prompt.id, [])]
        for i in rollouts.correct.nonzero()[:, 0].tolist():
            response = rollouts.store(i)
            earlier = self.pool.get(response["prompt_id"], [])
            self.pool[response["prompt_id"]] = [response, *earlier][: self.num_replayed]
        return replayed

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        super().on_save_checkpoint(checkpoint)
        checkpoint["pool"] = dict(self.pool)

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        super().on_load_checkpoint(checkpoint)
        self.pool = checkpoint["pool"]
