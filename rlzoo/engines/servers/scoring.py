"""Gets the log-probs of existing sequences from a `vllm serve` model, such as a teacher."""

import os
from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from rlzoo.engines.base import ServerError
from rlzoo.engines.servers.http import Replicas
from rlzoo.engines.servers.streams import restore_nans
from rlzoo.engines.vllm.base import read_prompt_logprobs
from rlzoo.errors import UserError
from rlzoo.models.logprobs import scatter, sequence_inputs
from rlzoo.types import RolloutBatch

# The server's tokenizer and the policy's tokenizer both encode this text, to check that their
# vocabularies match.
SAMPLE = "Let's compute 12 + 30 = 42, so x² ≤ 7."
# Each rank keeps at most this many requests open at a server.
CONCURRENCY = 64
# Teachers have their own key. VLLM_API_KEY would let them load weights into the rollout servers.
KEY_VARIABLE = "RLZOO_TEACHER_API_KEY"


class ScoringServer:
    """A client that scores tokens through vLLM's OpenAI-compatible API.

    Args:
        address: the server's URL, such as http://localhost:8000. Several are separated by commas.
        tokenizer: the policy's tokenizer. The server must split a sample text into the same tokens.

    Raises:
        UserError: the server's model has a different vocabulary than the policy, or the servers
            have different models.
        ServerError: the server does not answer.
    """

    def __init__(self, address: str, tokenizer: Any) -> None:
        key = os.environ.get(KEY_VARIABLE) or None
        command = "VLLM_NO_USAGE_STATS=1 vllm serve TEACHER"
        addresses = address.replace(",", " ").split()
        self.replicas = Replicas(addresses, 600.0, key, command, "algo.teacher", KEY_VARIABLE)
        self.replicas.find_alive()
        descriptions = self.replicas.call_all(self._describe).values()
        expected = tokenizer(SAMPLE, add_special_tokens=False).input_ids
        self.last_token = max(tokenizer.get_vocab().values())
        for name, tokens in descriptions:
            if tokens != expected:
                raise UserError(
                    f"algo.teacher={address}: {name} has a different vocabulary from the policy."
                    " Choose a teacher from the same model family."
                )
        names = sorted({name for name, _ in descriptions})
        if len(names) > 1:
            raise UserError(
                f"algo.teacher={address}: the servers have different models ({', '.join(names)})."
                " Start them all with the same model and --served-model-name."
            )
        self.name = names[0]

    async def _describe(self, session: Any, address: str) -> tuple[str, list[int]]:
        """Returns the name of the server's model, and its token ids for the sample text."""
        models = await self.replicas.request(session, f"{address}/v1/models")
        name = str(models["data"][0]["id"])
        body = {"model": name, "prompt": SAMPLE, "add_special_tokens": False}
        answer = await self.replicas.request(session, f"{address}/tokenize", body)
        return name, answer["tokens"]

    def response_logprobs(self, batch: RolloutBatch) -> Tensor:
        """Returns the server's log-probs of a microbatch's generated tokens, [B, T].

        All other positions are 0.
        """
        batch = batch.to("cpu")
        ids, wanted = sequence_inputs(batch)
        # Token ids are clamped to the tokenizer's last id, since the server's embedding may have
        # fewer padding rows than the policy's.
        ids = ids.clamp(max=self.last_token)
        rows = zip(ids.tolist(), batch.read_sequences().lengths.tolist(), strict=True)
        scores = pad_sequence(self.score([row[:end] for row, end in rows]), batch_first=True)
        logprobs = scatter(scores[wanted].float(), batch.response_mask)
        if not logprobs.isfinite().all():
            raise ServerError(
                "algo.teacher: the server's log-probs are not finite. Start it with a different"
                " dtype, such as bfloat16."
            )
        return logprobs

    def score(self, sequences: Sequence[Sequence[int]]) -> list[Tensor]:
        """Returns each sequence's per-token log-probs, starting at its second token.

        They are in nats, at temperature 1.
        """
        settings = {"model": self.name, "max_tokens": 1, "prompt_logprobs": 0}
        bodies = [settings | {"prompt": list(ids)} for ids in sequences]

        def read(index: int, answer: dict[str, Any]) -> Tensor:
            return read_prompt_logprobs(answer["choices"][0]["prompt_logprobs"], sequences[index])

        scores = self.replicas.post_all("/v1/completions", bodies, CONCURRENCY, read=read)
        return [*map(restore_nans, scores)]
