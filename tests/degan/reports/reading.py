"""A run's report as the tests read it."""

import html
import re

from degan.cli import report
from tests.support.run_folders import Page


def html_of(folder) -> str:
    return report.write_report(folder).read_text(encoding="utf-8")


def text_of(folder) -> str:
    return Page(html_of(folder)).text


def fields_of(folder, title: str) -> dict[str, float]:
    """The fields of a matrix that have a value: what a pointer shows, and how dark the field is."""
    table = html_of(folder).partition(f"<h3>{title}</h3>")[2].partition("</table>")[0]
    return {html.unescape(tip): float(share) for share, tip in re.findall(r'--share:([\d.]+)" title="(.*?)"', table)}
