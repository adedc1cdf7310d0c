"""The optional features of an engine, read from its class or from an instance."""

from rlzoo.engines.capabilities import capabilities


def test_property_has_a_value_only_on_an_instance():
    class Shared:
        @property
        def tensor_parallel(self):
            return 2

    assert capabilities(Shared).tensor_parallel == 1
    assert capabilities(Shared()).tensor_parallel == 2
