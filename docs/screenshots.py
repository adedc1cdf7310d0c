"""Takes the pictures of a report in docs/images, with Chromium on PATH:

    python docs/screenshots.py outputs/baselines/GRPO_0 outputs/tidy

The first run is that of docs/report.md, and the second that of docs/why.md. For the committed
pictures, they had data.num_val=64 and data.num_val=16.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

FOLDER = Path(__file__).parent / "images"
# This script waits for the tab Rollouts, and searches it for responses that begin with a box.
SEARCH = r"""<script>
new MutationObserver((_, observer) => {
  const search = document.querySelector("[aria-label=Search]");
  if (!search) return;
  observer.disconnect();
  search.value = "^\\\\boxed";
  document.querySelector("#part-Rollouts [type=checkbox]").click();
}).observe(document.body, { childList: true, subtree: true });
</script>"""


def take_picture(run_dir: Path, tab: str, height: int, script: str = "") -> None:
    """Saves the top of a tab of a run's report, after `script` has run in the page."""
    with tempfile.TemporaryDirectory() as folder:
        page = Path(folder, "report.html")
        page.write_bytes((run_dir / "report.html").read_bytes() + script.encode())
        command = [
            "chromium",
            "--headless",
            # Chromium's sandbox does not start as root, which is the usual user in a container.
            "--no-sandbox",
            "--disable-background-networking",
            "--hide-scrollbars",
            "--virtual-time-budget=20000",
            f"--window-size=1280,{height}",
            f"--screenshot={FOLDER / tab.lower()}.png",
            f"{page.as_uri()}#{tab}",
        ]
        subprocess.run(command, check=True)


if __name__ == "__main__":
    plain_run, loophole_run = map(Path, sys.argv[1:])
    take_picture(plain_run, "Overview", 960)
    take_picture(loophole_run, "Rollouts", 1130, SEARCH)
