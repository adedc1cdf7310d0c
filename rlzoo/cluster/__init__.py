"""The processes of a run, and the launchers that start them."""
