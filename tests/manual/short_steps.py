"""Stand-ins for pages whose commands have steps of 256 responses: the steps have 32."""

from tests.helpers.doc_pages import ROOT

STEP = 32
SETTINGS = (
    "report=false",
    "logger=csv",
    "data.num_train=64",
    "data.num_val=2",
    "val_responses=1",
    "max_response_tokens=32",
    "prompts_per_epoch=8",
    f"responses_per_step={STEP}",
)
LIMITS = {f"max_responses={256 * n}": f"max_responses={STEP * n}" for n in (1, 2, 3, 4)}


def shorter_limits(page: str) -> dict[str, str]:
    """Replacements with which each command makes as many rollout steps as it does on the page."""
    text = (ROOT / page).read_text()
    return {written: shorter for written, shorter in LIMITS.items() if written in text}
