"""Implements `rlzoo report`: writes or serves an HTML page, or writes a table or plot."""

import argparse
import functools
import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

from matplotlib.figure import Figure

from rlzoo.errors import UserError
from rlzoo.evaluation.report import html
from rlzoo.evaluation.report.comparison.figure import DPI, plot_comparison
from rlzoo.evaluation.report.comparison.folders import (
    Folder,
    NoResults,
    compare_folders,
    expand_folders,
    is_evaluation,
    path_names,
    results_in,
)
from rlzoo.evaluation.report.comparison.formats import format_comparison
from rlzoo.evaluation.report.plots import default_cost, plot_panels, save_figure
from rlzoo.evaluation.report.runs import read_run
from rlzoo.evaluation.tables import SUFFIXES
from rlzoo.logs.panels import COST_COLUMNS
from rlzoo.logs.status import read_status
from rlzoo.utils.own_files import require_own, write_text
from rlzoo.utils.paths import user_path

# These command-line flags are passed on to `compare_folders`.
CHOICES = ("reference", "against", "final_validations")


def parse_folder(text: str) -> Folder:
    """Parses `PATH` or `NAME=PATH`. Both the name and the path may contain `=`."""
    for sign in () if os.path.exists(text) else re.finditer("=", text):
        path = os.path.expanduser(text[sign.end() :])
        if os.path.exists(path):
            return Folder(Path(path), text[: sign.start()] or None)
    return Folder(user_path(text))


def write_report(args: argparse.Namespace) -> None:
    """Writes or serves the report that the arguments of `rlzoo report` request."""
    folders = [parse_folder(text) for text in args.runs]
    choices = {name: getattr(args, name) for name in CHOICES}
    paths = [x for path, _ in folders for x in results_in(path) or [path]]
    suffix = SUFFIXES.get(args.format, args.format)
    out = args.out or (paths[0] if len(paths) == 1 else Path()) / f"report.{suffix}"
    require_own(out.parent, [out.name], "--out")
    if args.watch:
        token = secrets.token_hex(16)
        server = page_server(folders, out, args.port, token, **choices)
        url = f"http://127.0.0.1:{server.server_port}/?token={token}"
        print(f"Serving {url} (press Ctrl+C to stop)", flush=True)
        with suppress(KeyboardInterrupt):
            server.serve_forever()
        return
    is_one_run = len(paths) == 1 and (paths[0] / "config.yaml").exists()
    if args.format == "html":
        write_page(folders, out, **choices)
    elif args.format in SUFFIXES:
        text = format_comparison(compare_folders(folders, **choices), args.format)
        write_text(out.parent, out.name, text)
    elif args.panels or (is_one_run and not any(args.figure)):
        save_figure(plot_folders(folders, args.against), out, 150, args.format)
    else:
        figure = plot_comparison(compare_folders(folders, **choices), args.figure)
        save_figure(figure, out, DPI, args.format)
    print(out)


def plot_folders(folders: Sequence[Folder], against: str | None) -> Figure:
    """Plots all metrics of the runs in `folders`, under their given names or their paths."""
    folders = expand_folders(folders)
    metrics = [read_run(folder.path).metrics for folder in folders]
    cost = COST_COLUMNS.get(against, against) if against else default_cost(metrics)
    for folder, columns in zip(folders, metrics, strict=True):
        if cost not in columns:
            raise UserError(
                f"--against {against or cost}: {folder.path} didn't log this cost. Choose a "
                "different one."
            )
    paths = path_names([folder.path for folder in folders])
    names = [folder.name or path for folder, path in zip(folders, paths, strict=True)]
    return plot_panels([*zip(names, metrics, strict=True)], cost)


def write_page(
    folders: Sequence[Folder], out: Path, version: str | None = None, **choices: Any
) -> Path:
    """Writes the HTML report of the runs in `folders`, with a comparison if there are several."""
    folders = expand_folders(folders)
    comparison = None
    if len(folders) > 1:
        # A study in which no run has finished yet gets no comparison.
        with suppress(NoResults):
            comparison = compare_folders(folders, **choices)
    paths = [folder.path for folder in folders]
    return html.write([x for x in paths if not is_evaluation(x)] or paths, out, version, comparison)


def page_version(folders: Sequence[Folder]) -> str:
    """Returns a string that changes whenever the report must be reloaded.

    It changes with each new row of metrics and with a run's state, including when the run dies.
    """
    runs = [run for folder in folders for run in results_in(folder.path)]
    times = [path.stat().st_mtime_ns for run in runs if (path := run / "metrics.csv").exists()]
    statuses = [(status.state, status.step) for status in map(read_status, runs)]
    return f"{times} {statuses}"


def page_server(
    folders: Sequence[Folder], out: Path, port: int, token: str, **choices: Any
) -> ThreadingHTTPServer:
    """Creates an HTTP server for the report.

    It serves the page at `/`, and the result of `page_version` at `/stamp`. Both require
    `?token=TOKEN`, since other users of the machine can connect too.
    """

    @functools.lru_cache(maxsize=1)
    def page(version: str) -> bytes:
        return write_page(folders, out, version, **choices).read_bytes()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path, _, query = self.path.partition("?")
            sent = parse_qs(query).get("token", [""])[0]
            if not secrets.compare_digest(sent.encode(), token.encode()):
                self.reply(403, b"Open the full address that rlzoo report printed, with its token.")
                return
            version = page_version(folders)
            try:
                content = version.encode() if path == "/stamp" else page(version)
            except UserError as error:
                # A run has no metrics yet. Show its status on a page that reloads itself.
                runs = (run for folder in folders for run in results_in(folder.path))
                text = " ".join([*(read_status(run).describe() for run in runs), str(error)])
                content = f"<meta http-equiv=refresh content=2>{escape(text)}".encode()
            self.reply(200, content)

        def reply(self, status: int, content: bytes) -> None:
            self.send_response(status)
            # The page's address holds the token, so links must not pass it on.
            self.send_header("Referrer-Policy", "no-referrer")
            self.send_header("Content-Type", "text/html; charset=utf-8")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *arguments: object) -> None:
            """Does not log requests: the page sends one every two seconds."""

    try:
        return ThreadingHTTPServer(("127.0.0.1", port), Handler)
    except (OSError, OverflowError) as error:
        raise UserError(f"--port={port} is not available ({error}). Choose another one.") from error
