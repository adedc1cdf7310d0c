"""Reads checkpoints without running code (`loading`), and checks that this will work (`saving`)."""
