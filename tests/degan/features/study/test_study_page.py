"""The organiser's page of one experiment: its figures, its methods, and its notes on what was not shared."""

import csv
import re
from xml.etree import ElementTree

import msgspec
import pytest

import degan.settings
from degan.features.study.records import sites
from degan.features.study.records.site_details import ByClass, ClassResult, History, Versions
from degan.features.study.records.sites import SiteRecord, SiteReport
from degan.features.study.reports import card
from degan.features.study.status import snapshots
from degan.features.verdict.records import Verdict
from degan.reports.pages.run_page import render_sections, write_report
from degan.storage.runs import leader_record, provenance
from degan.storage.runs.folder import SETTINGS, read_run
from degan.storage.runs.provenance import Model, Provenance
from degan.storage.runs.values import Comparison
from peers.bus.redis.observer import NodeStatus
from tests.support import studies
from tests.support.run_folders import Page

PLAIN = studies.PLAIN | {"data": studies.PLAIN["data"] | {"name": "folder", "root": "images"}}
SHARED = {"steps": 10, "share_verdict": True, "share_curves": True, "share_classes": True}
SVG = "{http://www.w3.org/2000/svg}"
PRIVATE = {
    "data": {"name": "folder", "classes": ["x", "y"], "channels": 1, "split": {"kind": "own"}},
    "classifier": {"name": "private"},
    "privacy": {"epsilon": 4},
}


def site(worker, name, gain=(0.6, 0.8, 0.1, 0.3), spans=((1, 10),), state="finished", classes=("ill", "well")):
    verdict = Verdict(step=10, overall=Comparison(50, *gain, patients=20), batches=5)
    history = History(
        step=10,
        took_part=list(spans),
        curves={"accuracy": [(0, 0.5), (10, gain[1])]},
        versions=Versions("0.3.0", f"2.{worker}", "3.12.1"),
    )
    results = [ClassResult(classes[0], 20 + worker, 0.75, 0.5), ClassResult(classes[1], None, None)]
    report = SiteReport(step=10, took_part=10, samples=1000 + worker, verdict=verdict)
    return SiteRecord(
        worker, name, state, 10, report, None, history, ByClass(step=10, metric="accuracy", classes=results)
    )


def report(folder, found, run=SHARED, digests=(), **blocks):
    """Write the organiser's folder, and return the text of each section of its page."""
    plain = {key: PLAIN[key] for key in ("name", "device")} if "privacy" in blocks else PLAIN | {"run": run}
    peers = {"relay": "rediss://localhost:1", "seats": [one.name for one in found]}
    settings = degan.settings.build(plain | blocks | {"peers": peers, "security": {"study": "study-1"}})
    (folder / SETTINGS).write_text(degan.settings.dump(settings))
    sites.write(folder, sites.Study(found, digests=dict(digests)))
    html = write_report(folder).read_text()
    return {name: Page(body).text for name, body in re.findall(r'<section id="(.*?)">(.*?)</section>', html, re.S)}


def rows_of(file):
    with open(file, newline="") as opened:
        return list(csv.DictReader(opened))


def test_the_forest_plot_places_each_difference_and_interval_on_its_axis(tmp_path):
    report(tmp_path, [site(0, "berlin"), site(1, "paris", (0.9, 0.8, -0.25, 0.05))])
    root = ElementTree.parse(tmp_path / "gains.svg").getroot()
    ticks = {float(one.text): float(one.get("x")) for one in root.iter(f"{SVG}text") if one.get("class") == "tick"}

    def points(x):
        return (float(x) - ticks[0]) / (ticks[20] - ticks[0]) * 20

    dots = [(points(one.get("cx")), one.get("class")) for one in root.iter(f"{SVG}circle")]
    assert dots == [(pytest.approx(20, abs=0.1), "dot good"), (pytest.approx(-10, abs=0.1), "dot soft")]
    bars = [
        re.match(r"M(\S+) .*H([\d.]+)", one.get("d")) for one in root.iter(f"{SVG}path") if "line" in one.get("class")
    ]
    assert [points(x) for bar in bars for x in bar.groups()] == pytest.approx([10, 30, -25, 5], abs=0.1)
    assert {"+20.0 (+10.0 to +30.0)", "+5.0", "mean of 2 sites"} <= set(root.itertext())


def test_the_mean_gain_omits_a_site_that_is_not_in_the_sums(tmp_path):
    found = [site(0, "berlin"), site(1, "paris", (0.9, 0.8, -0.25, 0.05)), site(2, "oslo", (1.0, 0.2, -0.9, -0.7))]
    found = [msgspec.structs.replace(one, contributors=("berlin", "paris")) for one in found]
    data = PRIVATE["data"] | {"root": "images"}
    texts = report(tmp_path, found, data=data, privacy={}, classifier={"name": "pretrained"})
    assert {"+5.0", "mean of 2 sites"} <= set(ElementTree.parse(tmp_path / "gains.svg").getroot().itertext())
    assert "mean of 3" not in "".join(texts.values()) and "not in the mean: oslo" in texts["study-figures"]


def test_attendance_shows_each_span_and_leaves_unreported_rounds_blank(tmp_path):
    late = site(1, "paris", spans=[(3, 4), (7, 7)], state="training")
    late = msgspec.structs.replace(late, history=msgspec.structs.replace(late.history, step=7))
    texts = report(tmp_path, [site(0, "berlin"), late])
    bars = re.findall(r'<rect class="(.*?)" x="(.*?)" y=".*?" width="(.*?)"', (tmp_path / "report.html").read_text())
    left, step = float(bars[0][1]), float(bars[0][2]) / 10
    spans = [(css, round((float(x) - left) / step, 2), round(float(width) / step, 2)) for css, x, width in bars[2:]]
    assert spans == [("absent", 0, 7), ("dot c1", 2, 2), ("dot c1", 6, 1)]
    assert "3 of 10 rounds" in texts["study-figures"]


def test_the_files_have_the_values_of_each_site_but_one_with_another_model(tmp_path):
    texts = report(
        tmp_path, [site(0, "berlin"), site(1, "paris", (0, 0.25, 0, 1)), site(2, "oslo", state="other model")]
    )
    assert [tuple(row.values()) for row in rows_of(tmp_path / "curves.csv") if row["round"] == "10"] == [
        ("berlin", "accuracy", "10", "0.8"),
        ("paris", "accuracy", "10", "0.25"),
    ]
    classes = [(row["site"], row["test_samples"], row["value"]) for row in rows_of(tmp_path / "classes.csv")]
    assert classes == [("berlin", "20", "0.75"), ("berlin", "", ""), ("paris", "21", "0.75"), ("paris", "", "")]
    assert all(word in texts["study-classes"] for word in ("75.0%", "n = 21", "alone 50%", "withheld", "model: oslo"))
    assert "oslo" not in (tmp_path / "gains.svg").read_text() + (tmp_path / "curves.svg").read_text()


def test_the_page_names_who_has_declined_and_who_has_not_reported(tmp_path):
    declined = SiteRecord(1, "paris", "finished", 10, SiteReport(step=10, took_part=10))
    texts = report(tmp_path, [site(0, "berlin"), declined, SiteRecord(2, "oslo", "missing", 0)])
    assert texts["study-figures"].count("Not shared by paris. Nothing from oslo (missing).") == 3
    assert "Not shared by paris" in texts["study-classes"]
    for statement in (
        "site berlin also sent its comparison",
        "berlin last ran degan 0.3.0, PyTorch 2.0",
        "at paris were not",
    ):
        assert statement in texts["methods"]


def test_a_study_that_asks_for_nothing_names_the_settings_and_keeps_no_stale_file(tmp_path):
    report(tmp_path, [site(0, "berlin"), site(1, "paris")])
    found = [SiteRecord(n, name, "finished", 10, SiteReport(step=10, took_part=9)) for n, name in enumerate("ab")]
    texts = report(tmp_path, found, {"steps": 10})
    assert all(f"run.share_{what}" in " ".join(texts.values()) for what in ("verdict", "curves", "classes"))
    assert not [*tmp_path.glob("*.svg"), *tmp_path.glob("c*.csv")] and "also sent" not in texts["methods"]


def test_a_study_with_an_epsilon_has_a_table_and_says_why_it_has_no_figures(tmp_path):
    steps = degan.settings.build(PRIVATE | {"name": "lungs", "peers": 3}).run.steps
    texts = report(tmp_path, [SiteRecord(n, name, "finished", steps) for n, name in enumerate("abc")], **PRIVATE)
    assert rows_of(tmp_path / "table.csv")[0] == {
        "site": "a",
        "state": "finished",
        "step": f"{steps}",
        "last_round": f"{steps}",
    }
    assert all("privacy.epsilon" in texts[name] for name in ("sites", "study-figures", "study-classes"))
    assert "epsilon 4" in texts["methods"] and not re.search("optimiser|Neither|run.share", texts["methods"])


def test_the_methods_follow_the_settings_and_the_reports(tmp_path):
    late = msgspec.structs.replace(site(1, "paris"), report=SiteReport(step=10, took_part=0, samples=77))
    mode = {"name": "federated", "local_time_s": 30, "reduce": "median"}
    report(tmp_path, [site(0, "berlin"), late, SiteRecord(2, "oslo", "failed", 3)], mode=mode, seed=7)
    methods = (tmp_path / "methods.md").read_text().replace("\\", "")
    stated = ("local_time_s 30", "reduce median", "10 rounds", "seed 7", "lr 0.001", "1,000 at berlin", "oslo (failed)")
    assert all(statement in methods for statement in (*stated, "without any training by paris", "Neither"))
    assert not re.search("local_steps|77|Provisional", methods)

    report(tmp_path, [SiteRecord(0, "berlin", "training", 3), SiteRecord(1, "paris", "missing", 0)])
    assert "Provisional" in (tmp_path / "methods.md").read_text()


def test_the_methods_state_absences_and_what_given_weights_change(tmp_path):
    absent = msgspec.structs.replace(site(1, "paris"), report=SiteReport(step=10, took_part=7))
    data = PLAIN["data"] | {"folds": 2, "fold": 1}
    report(tmp_path, [site(0, "berlin"), absent], digests={sites.INITIAL_WEIGHTS: "ab" * 32}, data=data)
    methods = (tmp_path / "methods.md").read_text()
    assert all(words in methods for words in ("paris in 7", "ab" * 6, "in no fold", "alone also began"))

    report(tmp_path, [site(0, "berlin"), site(1, "paris")], data=data)
    assert not re.search("given weights|took part", (tmp_path / "methods.md").read_text())


def marked(record, **fields):
    origin = Provenance("e", "t", record.name, models={"result": Model(10, "weights")}, **fields)
    return msgspec.structs.replace(record, provenance=origin)


@pytest.mark.parametrize(
    ("rounds", "paris", "oslo", "stated"),
    [
        (range(1, 11), "10 of 10", "4 of 10", "all 10 rounds: oslo in 4."),
        ([1, 2, 3, 4, 6, 7, 8, 9, 10], "at least 9 of 10", "at least 4 of 10", "paris (at least 9) and oslo (at least"),
        ([], "at least 3 of 10", "at least 1 of 10", "unknown for paris (at least 3) and oslo (at least 1)"),
    ],
    ids=["the leader's record", "with a lost round", "without a leader"],
)
def test_attendance_is_the_leaders_or_a_lower_bound(tmp_path, rounds, paris, oslo, stated):
    record = leader_record.unpack("")
    for round in rounds:
        record = record.with_round(round, ["berlin", "paris", "oslo"][: 3 if round <= 4 else 2])
    found = [
        marked(site(0, "berlin"), attendance=record.pack()),
        marked(SiteRecord(1, "paris", "finished", 10, SiteReport(step=10, took_part=3, unknown=7)), is_taken=True),
        SiteRecord(2, "oslo", "failed", 4, SiteReport(step=1, took_part=1)),
    ]
    report(tmp_path, found)
    methods = (tmp_path / "methods.md").read_text().replace("\\", "")
    assert stated in methods and "berlin in" not in methods
    rows = (tmp_path / "table.md").read_text().splitlines()[2:5]
    assert [re.search(r"(at least )?\d+ of 10", row)[0] for row in rows] == ["10 of 10", paris, oslo]
    assert "of which 3 " in card.participation(sites.Study(found))


def test_the_methods_state_what_each_ledger_has_charged(tmp_path):
    spent = {"a": 4.0, "b": 4.6, "c": None}
    found = [marked(SiteRecord(n, name, "finished", 10), epsilon=spent[name]) for n, name in enumerate(spent)]
    methods = report(tmp_path, found, **PRIVATE)["methods"]
    assert all(words in methods for words in ("4.00 at a, 4.60 at b", "only the model", "at c was not reported"))


def test_text_from_a_site_stays_text(tmp_path):
    hostile = site(0, "berlin", classes=("=1+1", "<script>"))
    history = History(step=10, curves={"<b>\x01↑*": [(1, 1.0)]}, versions=Versions("<i>"))
    report(tmp_path, [msgspec.structs.replace(hostile, history=history), site(1, "paris")])
    assert not re.search("<script>|<b>\x01|<i>", (tmp_path / "report.html").read_text())
    assert (
        rows_of(tmp_path / "classes.csv")[0]["class"] == "'=1+1" and r"\<i\>" in (tmp_path / "methods.md").read_text()
    )
    ElementTree.parse(tmp_path / "curves.svg")


def test_the_live_page_has_the_sections_of_the_report(tmp_path):
    texts = report(tmp_path, [site(0, "berlin", state="training"), site(1, "paris")])
    live = {name: Page(html).text for name, html in render_sections(read_run(tmp_path)).items()}
    assert texts.items() <= live.items() and "round 10" in live["study-classes"]
    assert not re.search(r"\bw\d|[wW]orker \d|\d steps", " ".join(live.values()))


@pytest.mark.parametrize(("live", "expected"), [({"step": 7}, 7), ({"step": 2}, 5), ({"step": "x"}, 5), (None, 5)])
def test_the_newer_of_a_sites_report_and_news_counts(tmp_path, live, expected):
    settings = studies.Study(tmp_path, ["a", "b"]).settings
    left = SiteReport(step=5, took_part=5, history=History(step=5), provenance=provenance.of(settings, 0))
    news = {"history": live, "provenance": msgspec.to_builtins(left.provenance)}
    look = snapshots.seen(settings, [NodeStatus(news=news, report=msgspec.to_builtins(left)), NodeStatus()])
    assert snapshots.sites_of(look)[0].history.step == expected
