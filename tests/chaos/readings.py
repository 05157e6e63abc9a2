"""Memory, threads and descriptors of a worker, and their plot over a long run."""

import os
from pathlib import Path

from degan.reports.svg import HEIGHT, WIDTH, chart
from degan.reports.text import short

MIB = 2**20
RSS, OWN, USED, THREADS, FILES = "worker, MiB", "worker's own, MiB", "Redis, MiB", "threads", "descriptors"
STYLE = """
text { font: 12px system-ui, "DejaVu Sans", sans-serif; fill: #54606c } .label { fill: #1b2430 }
.grid { stroke: #e9edf1 } .axis { stroke: #9aa5b0; fill: none }
.line { fill: none; stroke: currentColor; stroke-width: 1.9 } .dot { fill: currentColor }
.d1 { stroke-dasharray: 6 4 } .c0 { color: #1f6fd6 } .c1 { color: #d9590b } .c2 { color: #0a8a63 }
.c3 { color: #b0249b } .c4 { color: #8f7100 } .c5 { color: #6741d9 } .c6 { color: #c2272d } .c7 { color: #54606c }
"""


def read_worker(pid: int) -> dict[str, float]:
    """Resident memory, threads and open descriptors of a process.

    Raises:
        OSError: the process has ended.
    """
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    status = dict(line.split(":", 1) for line in lines)
    if "VmRSS" not in status:
        raise ProcessLookupError(pid)  # The process has ended and was not waited for yet.
    mib = {name: int(status[key].split()[0]) / 1024 for name, key in ((RSS, "VmRSS"), (OWN, "RssAnon"))}
    return {**mib, THREADS: int(status["Threads"]), FILES: len(os.listdir(f"/proc/{pid}/fd"))}


def panels(figures: dict[str, list[list[tuple[float, float]]]], unit: str) -> str:
    """One SVG image with a panel a figure, and in it a line a worker; `unit` is that of the points' first value."""
    found = []
    for index, (name, each) in enumerate(figures.items()):
        lines = [(number, f"{number}", points) for number, points in enumerate(each) if points]
        body = chart(lines, x_label=f"{name}; {unit}", x_text=short, y_text=short, describe=name, from_zero=True)
        place = f'<svg x="{index % 2 * WIDTH}" y="{index // 2 * HEIGHT}" width="{WIDTH}" height="{HEIGHT}" '
        found.append(str(body).replace("<svg ", place, 1))
    width, height = 2 * WIDTH, 2 * HEIGHT
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}">'
    return f'{head}<style>{STYLE}</style><rect width="{width}" height="{height}" fill="#fff"/>{"".join(found)}</svg>\n'
