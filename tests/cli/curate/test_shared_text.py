"""Questions are compared without their pictures."""

from rlzoo.cli.curate.shared_text import FIGURE


def test_factorial_is_no_picture():
    assert FIGURE.findall("5![x](y+1) in figure 1![](a.png) ![b](c)") == ["![](a.png)", "![b](c)"]
