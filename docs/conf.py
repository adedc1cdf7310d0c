"""Sphinx's settings for the documentation as a site; docs/site.py builds it."""

project = "rlzoo"
extensions = ["myst_parser"]
html_theme = "furo"
html_title = "rlzoo"
html_show_sphinx = False
html_copy_source = False
myst_heading_anchors = 4  # links to headings, as readers of markdown have them
html_static_path = ["site.css"]
html_css_files = ["site.css"]
smartquotes = False  # which would change the quotes and dashes of settings and flags
