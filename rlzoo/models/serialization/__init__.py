"""The values in a checkpoint: `saving` checks that `loading` can read them without running code."""
