"""Writes the pages of docs/reference from the declarations in the code:

python docs/generate.py
"""

from generators.pages import FOLDER, PAGES

if __name__ == "__main__":
    for name, make_page in PAGES.items():
        (FOLDER / name).write_text(make_page(), "utf-8")
