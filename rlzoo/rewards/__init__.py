"""Rewards. Imports nothing: every verifier worker imports this package and starts fast."""
