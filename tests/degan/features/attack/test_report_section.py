"""The attacks in a run's page and in the comparison: tables, the ROC with logarithmic axes, utility against attack."""

import json
import math
import re

import pytest

from degan.cli import compare, report
from degan.reports.text import short
from degan.storage.runs.findings import AttackFinding, write_findings
from tests.support.run_folders import Page, make_run


def findings(auc: float, linked: float = 0.5) -> dict[str, list[AttackFinding]]:
    """Of two attacks; the ROC of the first one is the power law whose AUC this is."""
    power = 1 / auc - 1
    points = tuple((10**-k, 10 ** (-k * power)) for k in (3, 2, 1, 0))
    threshold = [
        AttackFinding("threshold", "", "auc", auc, 0.5, auc - 0.05, auc + 0.05, 1000),
        AttackFinding("threshold", "", "roc", None, step=1000, points=points),
        AttackFinding("threshold", "", "auc", 0.125, 0.5, 0.1, 0.2, 1000, sender=1),
        AttackFinding("threshold", "", "auc", 0.625, 0.5, step=1000, label="7"),
        AttackFinding("threshold", "control", "auc", 0.99, 0.5, 0.9, 1.0, 1000),
        AttackFinding("threshold", "control", "roc", None, step=1000, points=points),
    ]
    return {"threshold": threshold, "linkability": [AttackFinding("linkability", "", "top_1", linked, 0.25, step=1000)]}


def attacked_run(folder, auc, *overrides):
    run = make_run(folder, *overrides)
    for kind, found in findings(auc).items():
        write_findings(run, kind, found)
    return run


@pytest.fixture
def html(tmp_path) -> str:
    return report.write_report(attacked_run(tmp_path / "run", 0.8)).read_text(encoding="utf-8")


def test_the_section_of_a_run(html):
    text = Page(html).text
    assert "and an AUC of 0.8 (0.75 to 0.85) for the threshold attack." in text
    assert "attack case step AUC threshold – 1,000 0.8 (0.75 to 0.85) threshold control 1,000 0.99 (0.9 to 1)" in text
    assert "linkability – 1,000 0.5 chance 0.25" in text
    assert "AUC by class 7 threshold 0.625" in text


def test_the_roc_has_logarithmic_axes(html):
    """The points of a power law, and those of a guess, are on straight lines at equal distances."""
    figure = html[html.index("True over false positive rate") :]
    lines = re.findall(r'<path class="line[^"]*" d="([^"]*)"', figure[figure.index('<svg viewBox="0 0 400') :])[:2]
    roc, guess = ([tuple(map(float, point.split())) for point in re.split("[ML]", line)[1:]] for line in lines)
    assert len(roc) == 4 and len(guess) == 2
    assert [b[0] - a[0] for a, b in zip(roc, roc[1:], strict=False)] == pytest.approx(
        [roc[1][0] - roc[0][0]] * 3, abs=0.2
    )
    assert [b[1] - a[1] for a, b in zip(roc, roc[1:], strict=False)] == pytest.approx(
        [roc[1][1] - roc[0][1]] * 3, abs=0.2
    )
    # Both end in (1, 1), and the attack lies above the guess: y grows downwards.
    assert roc[-1] == guess[-1] and roc[0][0] == guess[0][0] and roc[0][1] < guess[0][1]
    rise = (guess[0][1] - guess[1][1]) / (roc[0][1] - roc[-1][1])
    assert rise == pytest.approx(1 / (1 / 0.8 - 1), rel=0.02)


def test_a_run_that_was_not_attacked_has_no_section(tmp_path):
    assert "<h2>Attacks</h2>" not in report.write_report(make_run(tmp_path / "run")).read_text(encoding="utf-8")


# --- comparison -------------------------------------------------------------------------------------


@pytest.fixture
def three(tmp_path):
    """Two attacked runs, and one that was not."""
    return [
        attacked_run(tmp_path / "a", 0.8, "mode.parts=2"),
        attacked_run(tmp_path / "b", 0.6, "mode.parts=4"),
        make_run(tmp_path / "c", "mode.parts=8"),
    ]


@pytest.mark.slow
def test_utility_against_attack(three, tmp_path):
    compare.compare(three, tmp_path / "page.html")
    html = (tmp_path / "page.html").read_text(encoding="utf-8")
    fid = short(400 * math.exp(-1000 / 300) + 21)
    assert f"{fid} 0.8 0.75 to 0.85 50%" in Page(html).text and f"{fid} 0.6 0.55 to 0.65 50%" in Page(html).text
    figure = html[html.index("AUC of the attack over classifier distance") :]
    assert re.findall(r"<title>(\w), classifier distance [\d.]+: ([\d.]+)</title>", figure) == [
        ("a", "0.8"),
        ("b", "0.6"),
    ]


@pytest.mark.slow
def test_the_comparison_as_text(three):
    markdown, data = compare.compare(three, None, markdown=True, as_data=True)
    assert re.search(r"\| a \| .* \| 0\.8 \| 0\.75 to 0\.85 \| 50% \|", markdown)
    found = json.loads(data)["attacks"]
    assert [(row["run"], row["auc"], row["linked"]) for row in found] == [("a", 0.8, 0.5), ("b", 0.6, 0.5)]


def test_runs_that_were_not_attacked(tmp_path):
    runs = [make_run(tmp_path / name, f"mode.parts={parts}") for name, parts in (("a", 2), ("b", 4))]
    (markdown,) = compare.compare(runs, tmp_path / "page.html", markdown=True)
    assert "AUC" not in markdown and "Utility against attack" not in (tmp_path / "page.html").read_text()
