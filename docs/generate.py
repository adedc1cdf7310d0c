"""Writes the pages of docs/reference, and the names for editors, from the declarations in the code:

python docs/generate.py
"""

from generators import kwargs
from generators.pages import FOLDER, PAGES

if __name__ == "__main__":
    for name, make_page in PAGES.items():
        (FOLDER / name).write_text(make_page(), "utf-8")
    kwargs.FILE.write_text(kwargs.module(), "utf-8")
