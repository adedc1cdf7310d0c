"""Builds the documentation as a site, with a page for each algorithm and sampler:

    python docs/site.py build/site        # pip install -e '.[docs]'

Pages of docs/ are taken as they are, and docs/README.md gives the sidebar. Other pages are made
from the README, the changelog, the notebook and conf/. Any warning of Sphinx is an error.
"""

import ast
import base64
import csv
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from matplotlib.figure import Figure

from rlzoo.cli.usage import choices

ROOT = Path(__file__).parents[1]
GROUPS = {"algo": "Algorithms", "sampler": "Samplers"}  # whose choices have a page each
TASK = "experiments/zoo_tiny"
LINK = re.compile(r"(!?)\[([^\]]*)\]\(([^)\s]+)\)")
INDEX_ENTRY = re.compile(r"^(?:-|\d+\.) \[(.+?)\]\((.+?)\)", re.MULTILINE)
RENAMED = {  # pages of the site, by their source in the repository
    "README.md": "index.md",
    "CHANGELOG.md": "changes.md",
    "docs/README.md": "contents.md",
    "docs/tutorial.ipynb": "tutorial.md",
}
SITE_ONLY = {"Reference": [*GROUPS], "Background": ["changes"]}  # added to the sidebar's sections


def main(folder: Path) -> None:
    """Writes all pages into FOLDER/pages, and the site into FOLDER/html."""
    pages, html = folder / "pages", folder / "html"
    for old in (pages, html):
        shutil.rmtree(old, ignore_errors=True)
    pages.mkdir(parents=True)
    texts = page_texts(pages)
    for source, text in texts.items():
        page = pages / site_path(source)
        page.parent.mkdir(exist_ok=True)
        page.write_text(convert_links(text, source, {*texts}, pages))
    for name in read_curves():
        plot_curves(name).savefig(pages / f"algo/{name}.svg")
    sphinx = [sys.executable, "-m", "sphinx", "-W", "--keep-going", "-q", "-c", str(ROOT / "docs")]
    subprocess.run([*sphinx, str(pages), str(html)], check=True)


def page_texts(folder: Path) -> dict[str, str]:
    """The Markdown of every page, by the path from which its links start in the repository."""
    files = [ROOT / "README.md", ROOT / "CHANGELOG.md", *ROOT.glob("docs/**/*.md")]
    texts = {str(file.relative_to(ROOT)): file.read_text() for file in files}
    texts["README.md"] += sidebar(texts["docs/README.md"])
    texts["docs/tutorial.ipynb"] = notebook_page(ROOT / "docs/tutorial.ipynb", folder)
    for group in GROUPS:
        texts[f"docs/{group}.md"] = group_page(group)
        for name, about in choices(group).items():
            texts[f"docs/{group}/{name}.md"] = choice_page(group, name, about)
    return texts


def site_path(source: str) -> str:
    return RENAMED.get(source, source.removeprefix("docs/"))


def sidebar(index: str) -> str:
    """The table of contents at the side of each page: the lists of the index, by heading."""
    trees = [toctree([":hidden:"], ["All pages <contents>"])]
    for section in re.split(r"^#+ ", index, flags=re.MULTILINE):
        caption = section.partition("\n")[0]
        links = INDEX_ENTRY.findall(section)
        entries = [f"{title} <{site_path(f'docs/{page}')}>" for title, page in links]
        if entries:
            entries += SITE_ONLY.get(caption, [])
            trees.append(toctree([":hidden:", f":caption: {caption}"], entries))
    return "".join(trees)


def toctree(options: list[str], entries: list[str]) -> str:
    return "\n".join(["", "```{toctree}", *options, "", *entries, "```", ""])


def group_page(group: str) -> str:
    """The page that lists the choices of a group."""
    names = [f"{group}/{name}" for name in choices(group)]
    return f"# {GROUPS[group]}\n" + toctree([":maxdepth: 1"], names)


def convert_links(text: str, source: str, sources: set[str], folder: Path) -> str:
    return LINK.sub(lambda match: convert_link(match, source, sources, folder), text)


def convert_link(match: re.Match[str], source: str, sources: set[str], folder: Path) -> str:
    """A link for the site: images are copied, and links to files outside the site become names."""
    image, text, target = match.groups()
    path, separator, anchor = target.partition("#")
    if not path or "://" in path:
        return match[0]
    linked = os.path.normpath(os.path.join(os.path.dirname(source), path))
    if not image and linked not in sources:
        is_file_name = text.strip("`") in (linked, Path(linked).name)
        return f"`{linked}`" if is_file_name else f"{text} (`{linked}`)"
    if image and (ROOT / linked).is_file():  # the others are plotted for the site
        copy = folder / site_path(linked)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / linked, copy)
    relative = os.path.relpath(site_path(linked), Path(site_path(source)).parent)
    return f"{image}[{text}]({relative}{separator}{anchor})"


def notebook_page(path: Path, folder: Path) -> str:
    """The cells of a notebook with their output."""

    def parts() -> Iterator[str]:
        for cell in json.loads(path.read_text())["cells"]:
            source = "".join(cell["source"])
            yield source if cell["cell_type"] == "markdown" else f"```python\n{source}\n```"
            for output in cell.get("outputs", ()):
                if "text" in output:
                    yield f"```text\n{''.join(output['text']).strip()}\n```"
                else:
                    picture = folder / f"{path.stem}.png"
                    picture.write_bytes(base64.b64decode(output["data"]["image/png"]))
                    yield f"![What the cell draws]({picture.name})"

    return "\n\n".join(parts())


def choice_page(group: str, name: str, about: str) -> str:
    """The page of an algorithm or sampler: use, formulas, results and configuration."""
    text = (ROOT / "conf" / group / f"{name}.yaml").read_text()
    if group == "algo":
        use, limits = row_of("docs/choosing.md", name, 4)[1:3]
    else:
        rule, use, limits = row_of("docs/choosing.md", name, 5)[1:4]
    parts = [f"# {name}", f"{about}.", f"**Use it** {use}."]
    parts += [f"**Limits:** {limits}."] if limits != "–" else []
    packages = r"algos\.distillation|algos|samplers|loop\.supervised"
    target = re.search(rf"(?:_target_:|-) (rlzoo\.(?:{packages})\.\w+)", with_defaults(group, name))
    if target:
        parts += ["## How it works", class_docstring(target[1])]
    if group == "algo" and name != "sft":
        _, loss, advantage, trains = row_of("docs/formulas.md", name, 4)
        parts += [quote_formulas("Loss", loss), quote_formulas("Advantage", advantage)]
        parts += [quote_formulas("Trains on", trains)]
    if group == "sampler":
        parts += [f"Rule: {rule}. [Choose a sampler](../choosing.md#choose-a-sampler) has more."]
    if group == "algo" and name in read_curves():
        parts += [
            "## Results on a small task",
            f"![avg@8 of {name} against responses]({name}.svg)",
            f"Three seeds; other algorithms in grey (`{TASK}`). Other tasks may rank differently.",
        ]
    parts += ["## Configuration", f"`{group}={name}` is `conf/{group}/{name}.yaml`:"]
    parts += [f"```yaml\n{text.strip()}\n```"]
    if group == "algo":
        parts += ["[The reference](../reference/settings.md#algo) has the defaults of its class."]
    return "\n\n".join(parts)


def read_for_quoting(page: str) -> str:
    """A page of docs/, with links that work from the page of a choice, one folder further down."""

    def move_link(match: re.Match[str]) -> str:
        image, text, target = match.groups()
        if target.startswith("#"):
            target = Path(page).name + target
        return match[0] if "://" in target else f"{image}[{text}](../{target})"

    return LINK.sub(move_link, (ROOT / page).read_text())


def row_of(page: str, name: str, width: int) -> list[str]:
    """The table cells of a choice, or of the one that it is a variant of."""
    rows: dict[str, list[str]] = {}
    for line in read_for_quoting(page).splitlines():
        cells = [cell.strip() for cell in line.split("|")[1:-1]]
        if len(cells) == width:
            rows |= {named: cells for named in re.findall(r"`(\w+)`", cells[0])}
    near = [named for named in rows if name.startswith(named)]
    if not near:
        raise ValueError(f"{page} has no row for {name}: add one.")
    return rows[max(near, key=len)]


def quote_formulas(what: str, cell: str) -> str:
    """A table cell, and the first paragraph of each section of docs/formulas.md that it names."""
    text = read_for_quoting("docs/formulas.md")
    numbers = re.findall(r"(?<=\()\d\.\d(?=\))", cell)
    begins = [re.search(rf"^### {n} (.+)\n\n(.+)$", text, re.MULTILINE) for n in numbers]
    quoted = [f"> {found[1]}: {found[2]}" for found in begins if found]
    where = f" ([Formulas](../formulas.md) {' and '.join(numbers)})" if numbers else ""
    plain = re.sub(r" \(\d\.\d\)", "", cell)
    return "\n\n".join([f"**{what}**{where}{': ' * bool(plain)}{plain}", *quoted])


def with_defaults(group: str, name: str) -> str:
    """The configuration file of a choice, followed by those in its defaults."""
    text = (ROOT / "conf" / group / f"{name}.yaml").read_text()
    bases = re.findall(r"^  - (?:/\w+/)?([a-z_]+)", text, re.MULTILINE)
    known = [base for base in bases if (ROOT / "conf" / group / f"{base}.yaml").exists()]
    return "\n".join([text, *(with_defaults(group, base) for base in known if base != name)])


def class_docstring(target: str) -> str:
    """The docstring of the class that a `_target_` names, without its arguments."""
    package, name = target.rsplit(".", 1)
    for path in sorted(ROOT.joinpath(*package.split(".")).glob("*.py")):
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, ast.ClassDef) and node.name == name:
                text = (ast.get_docstring(node) or "").split("\nArgs:")[0].strip()
                return f"{text}\n\nCode: `{path.relative_to(ROOT)}`, class `{name}`."
    raise ValueError(f"{target} is no class of {package}.")


def read_curves() -> dict[str, dict[str, list[tuple[float, float]]]]:
    """algorithm -> seed -> points of responses and avg@8 in per cent."""
    found: dict[str, dict[str, list[tuple[float, float]]]] = {}
    with open(ROOT / TASK / "curves.csv", newline="") as file:
        for row in csv.DictReader(file):
            seeds = found.setdefault(row["algo"], {})
            point = float(row["responses"]), 100 * float(row["avg_at_8"])
            seeds.setdefault(row["seed"], []).append(point)
    return found


def plot_curves(name: str) -> Figure:
    """Plots one algorithm in colour and the others in grey."""
    figure = Figure(figsize=(7, 3.2), layout="constrained")
    axes = figure.subplots()
    for other, seeds in sorted(read_curves().items(), key=lambda pair: pair[0] == name):
        style = {"color": "tab:blue"} if other == name else {"color": "0.85", "linewidth": 0.6}
        for points in seeds.values():
            axes.plot(*zip(*points, strict=True), **style)
    axes.set(xlabel="responses", ylabel="validation avg@8, %")
    return figure


if __name__ == "__main__":
    main(Path(sys.argv[1]))
