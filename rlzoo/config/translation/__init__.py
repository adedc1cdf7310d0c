"""Translates a whole TRL or verl recipe into one `rlzoo run` command."""
