"""`rlzoo.run`, which waits only a second for a file that it does not see."""

from rlzoo import run
from rlzoo.models import checkpoint_agreement

if __name__ == "__main__":
    checkpoint_agreement.VISIBILITY_SECONDS = 1
    run.main()
