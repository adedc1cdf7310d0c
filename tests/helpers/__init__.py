"""What the tests of several folders share; see tests/README.md."""
