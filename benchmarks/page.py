"""`python -m benchmarks.page FILE…`: update the manual's benchmark tables and plot from result files.

Each table sits between two marker comments in one of `PAGES`. Nothing is measured here.

Invariants:
  1. Each section comes from the newest file that contains it.
  2. A table is rewritten only if all of its sections are present.
  3. Each table says when and where it was measured, except the round-trip counts.
  4. A table without markers is appended to the first page when it is first measured. Move it from there.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from benchmarks.harness import plot
from benchmarks.harness.cases import REAL_ROUND_TRIP, ROUND_TRIPS_MS, SYNC, distance_title
from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.harness.report import number
from benchmarks.scenarios import round_trips
from benchmarks.scenarios.sizing import QUOTA

DOCS: Final = Path(__file__).resolve().parents[1] / "docs"
PAGE: Final = DOCS / "reference" / "benchmarks.md"
PAGES: Final = (
    PAGE,
    DOCS / "internals" / "latency-bounds.md",
    DOCS / "operations" / "sizing.md",
    DOCS / "operations" / "tuning.md",
)
PLOT: Final = "../_static/zones.svg"  # relative to the first page
PART: Final = re.compile(
    r"(?P<begin><!-- `python -m benchmarks.page` writes this: (?P<name>[\w-]+) -->\n)"
    r".*?(?=<!-- until here -->)",
    re.DOTALL,
)
EMPTY_PART: Final = "\n<!-- `python -m benchmarks.page` writes this: {} -->\n<!-- until here -->\n"
HEADINGS: Final = {
    "zookeeper": "ZooKeeper",
    "redis": "single Redis",
    "blocking": "raftcoord, blocking client",
}
PLOT_TEXT: Final = "Write throughput and median latency of raftcoord and etcd, by connections and distance"

About: TypeAlias = dict[str, Any]
Figures: TypeAlias = Sequence[Figure]


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]], texts: int = 1) -> str:
    """Return a Markdown table with `texts` left-aligned columns, followed by numeric columns."""
    rule = "|" + "---|" * texts + "---:|" * (len(headings) - texts)
    first, *lines = ("| " + " | ".join(row) + " |" for row in (headings, *rows))
    return "\n".join([first, rule, *lines])


def _cells(figure: Figure, systems: Iterable[str]) -> list[str]:
    found = figure.systems
    return [number(found[name].value, figure.unit) if name in found else "" for name in systems]


def _ratio(figure: Figure) -> list[str]:
    """Return the ratio to the first comparison system, if there is one."""
    return [f"{figure.ratio(name):.2f}" if all(figure.others[name].values) else "" for name in figure.others][
        :1
    ]


def _plain(heading: str, figures: Figures) -> str:
    return _table((heading, ""), ((figure.name, *_cells(figure, [OWN])) for figure in figures))


def _pairs(heading: str, figures: Figures) -> str:
    """Return a table of raftcoord beside one other system."""
    rows = ((figure.name, *_cells(figure, figure.systems), *_ratio(figure)) for figure in figures)
    return _table((heading, *figures[0].systems, "ratio"), rows)


def _objects(figures: Figures) -> str:
    rows = ((figure.name, *_cells(figure, figure.systems)) for figure in figures)
    return _table(("object", "resident memory", *figures[0].others), rows)


def _side_by_side(figures: Figures) -> str:
    systems = list(dict.fromkeys(name for figure in figures for name in figure.systems))
    rows = ((figure.name, f"`{figure.section}`", *_cells(figure, systems)) for figure in figures)
    return _table(("figure", "section", *(HEADINGS.get(name, name) for name in systems)), rows, texts=2)


def _pauses(figures: Figures) -> str:
    rows = [
        (name, f"`{median.section}`", *_cells(median, [OWN]), number(max(median.values), median.unit))
        for median in figures
        if (name := median.name.rpartition(", median of ")[0])
    ]
    return _table(("figure", "section", "median", f"worst of {len(figures[0].values)}"), rows, texts=2)


def _zones(figures: Figures) -> str:
    """Return the plot, and a table with a column for each distance."""
    named, nearest = {figure.name: figure for figure in figures}, distance_title(ROUND_TRIPS_MS[0], "")
    titles = [name.removeprefix(nearest) for name in named if name.startswith(nearest)]
    rows = []
    for title in (each for each in titles if not each.endswith(", p99")):
        row = [named[distance_title(distance, title)] for distance in ROUND_TRIPS_MS]
        for system in (each for each in row[0].systems if each in row[-1].systems):  # at every distance
            cells = [_cells(figure, [system])[0] for figure in row]
            if system != OWN and row[0].unit == "/s":
                cells = [f"{cell} ({one.ratio(system):.1f})" for cell, one in zip(cells, row, strict=True)]
            rows.append((title * (system == OWN), system * (title != REAL_ROUND_TRIP), *cells))
    table = _table(("round trip", "", *(f"{distance} ms" for distance in ROUND_TRIPS_MS)), rows, texts=2)
    sync = number(named[SYNC].value, "ms")
    return (
        f"![{PLOT_TEXT}]({PLOT})\n\nLines show medians, and bands span the worst to the best round."
        f"\n\n{table}\n\nRatios of raftcoord to etcd are in parentheses. The disk took {sync} for {SYNC}."
    )


def _trips(figures: Figures) -> str:
    counts = {figure.name: f"{figure.value:.0f}" for figure in figures}
    rows = []
    for call in dict.fromkeys(name.rsplit(": ", 2)[0] for name in counts):
        rows.append([call])
        for way in round_trips.WAYS:
            first, later = (counts.get(f"{call}: {moment}: {way}") for moment in round_trips.MOMENTS)
            rows[-1].append(f"{first}" if later in (None, first) else f"{first} at first, then {later}")
    return _table(("call", *round_trips.WAYS), rows)


# Marker name -> the sections that the table needs, and the function that renders it.
PARTS: Final[dict[str, tuple[tuple[str, ...], Callable[[Figures], str]]]] = {
    "side-by-side": (("latency", "sets", "connections", "reads", "locks"), _side_by_side),
    "zones": (("zones",), _zones),
    "trips": ((round_trips.SECTION,), _trips),
    "failover": (("failover", "handover"), _pauses),
    "outages": (("outages",), partial(_pairs, "median")),
    "large-and-fanout": (("large", "fanout"), _side_by_side),
    "idle": (("idle", "watchers"), partial(_plain, "figure")),
    "growth": (("growth",), partial(_plain, "figure")),
    "installs": (("installs",), partial(_plain, "figure")),
    "amplification": (("amplification",), partial(_plain, "figure")),
    "http": (("http",), partial(_pairs, "median")),
    "http-cpu": (("http-cpu",), partial(_plain, "server CPU")),
    "objects": (("objects",), _objects),
    "gil": (("gil",), partial(_plain, "median latency")),
    "operators": (("backup", "members"), _pauses),
    "memory": (("memory",), partial(_plain, "200,000 variables")),
    "restart": (("restart",), partial(_plain, "figure")),
    "steps": (("steps",), partial(_plain, "longest step")),
    "requests": (("requests",), partial(_plain, "longest step, by request")),
    "floods": (("floods",), partial(_pairs, "p99 write latency")),
    "schedules": (("schedules",), partial(_plain, "figure")),
    "dask-calls": (("calls",), partial(_pairs, "median latency")),
    "dask-topics": (("topics",), partial(_pairs, "throughput, 100 B messages")),
    "dask-handles": (("handles",), partial(_pairs, "10,000 unpickled handles in a worker")),
}


def _figure(saved: dict[str, Any]) -> Figure:
    if "dask_values" not in saved:
        return Figure.from_map(saved)
    name, unit, section, values = (saved[key] for key in ("name", "unit", "section", "values"))
    others = {"Dask": Series(values=tuple(saved["dask_values"]))}
    return Figure(name=name, unit=unit, section=section, values=tuple(values), others=others)


def read(paths: Iterable[Path]) -> dict[str, tuple[About, list[Figure]]]:
    """Return the newest figures of each section, with the metadata of their run."""
    documents = [json.loads(path.read_text("utf-8")) for path in paths]
    sections: dict[str, tuple[About, list[Figure]]] = {}
    for document in sorted(documents, key=lambda each: each["about"]["measured_at"]):
        figures = [_figure(saved) for saved in document["figures"]]
        for section in {figure.section for figure in figures}:
            sections[section] = document["about"], [each for each in figures if each.section == section]
    return sections


def _source(about: About, figures: Figures) -> str:
    names = {name for figure in figures for name in figure.others}
    versions = [each for each in about.get("systems", ()) if " " in each and each.split()[0] in names]
    if "Dask" in names:
        versions.append(f"Dask {about['old_dask' if figures[0].section == 'topics' else 'dask']}")
    facts = [f"{about['cores']} cores", about["file_system"], f"Python {about['python']}", *versions]
    rounds = f"; medians of {len(figures[0].values)} rounds" if names - {QUOTA} else ""
    return f"Measured on {about['measured_at'][:10]} with {', '.join(facts)}{rounds}."


def write(paths: Iterable[Path], pages: Sequence[Path] = PAGES) -> list[str]:
    """Update the tables that these files have figures for, and return the names of the skipped tables."""
    sections, left = read(paths), []

    def written(part: re.Match[str]) -> str:
        needed, table = PARTS[part["name"]]
        if not all(section in sections for section in needed):
            left.append(part["name"])
            return part[0]
        figures = [figure for section in needed for figure in sections[section][1]]
        source = "" if table is _trips else _source(sections[needed[0]][0], figures) + "\n\n"
        return f"{part['begin']}\n{table(figures)}\n\n{source}"

    texts = {page: page.read_text("utf-8") for page in pages}
    placed = {part["name"] for text in texts.values() for part in PART.finditer(text)}
    for name in (each for each in PARTS if each not in placed):
        if all(section in sections for section in PARTS[name][0]):
            texts[pages[0]] += EMPTY_PART.format(name)
        else:
            left.append(name)
    texts = {page: PART.sub(written, text) for page, text in texts.items()}
    if "zones" in sections:
        plot.draw(sections["zones"][1], pages[0].parent / PLOT)
    for page, text in texts.items():
        page.write_text(text, "utf-8")
    return left


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.page", description=__doc__)
    parser.add_argument(
        "files", nargs="+", type=Path, metavar="FILE", help="result files from benchmarks/results/"
    )
    try:
        left = write(parser.parse_args().files)
    except (OSError, ValueError, KeyError) as error:
        sys.exit(f"Cannot update the pages: {error!r}. Pass result files from benchmarks/results/.")
    print("Updated", ", ".join(map(str, PAGES)))
    if left:
        print("No new figures for:", ", ".join(left))


if __name__ == "__main__":
    main()
