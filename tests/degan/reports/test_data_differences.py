"""Comparisons say whether the data and the sites differ, from the data that a worker reads to the last format."""

import dataclasses
import json

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from degan import user_code
from degan.assemble import build_setup
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.gate import UnlistedMessageError
from degan.data import contents
from degan.data.custom import raw_contents
from degan.datasets import dataset
from degan.features.study import outgoing as study_outgoing
from degan.features.study.records.sites import SiteRecord, SiteReport
from degan.features.study.reports.comparison import StudyComparison
from degan.features.study.site import data_tags, site_report
from degan.features.verdict.records import Verdict
from degan.reports.pages import data_differences
from degan.reports.pages.compare_data import groups, read
from degan.reports.pages.compare_page import compare_page
from degan.reports.pages.compare_tables import as_json, as_markdown
from degan.settings.schema.data import Data
from degan.storage.runs.journal import Journal
from degan.storage.runs.values import Comparison
from degan.utils import content_digests
from degan.utils.content_digests import ContentDigests
from degan.utils.logs import Log
from degan.worker.__main__ import main
from launch.sweep.run import _log_comparison
from tests.degan.data.test_records import classes, pictures
from tests.degan.features.study.test_study_comparison import site, submitted
from tests.degan.features.study.test_study_page import report, rows_of
from tests.support.run_folders import Page
from tests.support.studies import Study

PARTS = ("train/a", "train/b", "test/a", "test/b")


@pytest.fixture(autouse=True)
def _nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


def summary_of(data):
    return dataset(data).record(data.name, with_contents=True)


def custom(given, is_raw=False, **fields):
    user_code.give({"dataset": lambda: given} | ({"model": lambda: nn.Linear(3, 1)} if is_raw else {}))
    return summary_of(Data(name="own", **fields))


def rows(seed, count=30):
    return torch.randn(count, 3, generator=torch.Generator().manual_seed(seed))


@dataclasses.dataclass
class Graph:
    nodes: torch.Tensor


class Augmented(torch.utils.data.Dataset):
    def __init__(self, seed, noise):
        self.rows, self.noise = rows(seed), noise

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, number):
        return self.rows[number] + self.noise(), number % 2


KINDS = {
    "classes": (lambda seed: (rows(seed), torch.arange(30) % 2), False),
    "augmented": (lambda seed: Augmented(seed, lambda: torch.rand(3)), False),
    "targets": (lambda seed: (rows(0), rows(seed)[:, :1]), True),
    "objects": (lambda seed: [Graph(row) for row in rows(seed)], True),
    "sparse": (lambda seed: [{"x": row.to_sparse()} for row in rows(seed)], True),
    "texts": (lambda seed: [{"text": f"{seed} {number}"} for number in range(30)], True),
    "given parts": (lambda seed: {"train": (rows(0), rows(1)), "test": (rows(seed, 9), rows(1, 9))}, True),
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_shown_digest_depends_on_the_content_and_the_stored_one_does_not(kind):
    make, is_raw = KINDS[kind]
    first, again, other = (custom(make(seed), is_raw) for seed in (1, 1, 2))
    assert first.lines() == again.lines() and first.lines()[0] != other.lines()[0]
    assert first.digest == other.digest and not first.contents.is_partial


@pytest.mark.parametrize(
    ("labels", "is_raw", "what"),
    [(lambda seed: (rows(seed)[:, 0] > 0).long(), False, "labels"), (rows, True, "samples or labels")],
)
def test_changed_labels_are_not_called_samples_at_a_site_or_in_a_study(labels, is_raw, what):
    given = ({"train": (rows(0), labels(1)), "test": (rows(5), labels(seed))} for seed in (2, 3))
    digests = [custom(one, is_raw).contents for one in given]
    for pair in (digests, [one.mapped(lambda field, value: field + value) for one in digests]):
        assert data_differences.compare(*(data_differences.SiteData(one, {}) for one in pair)) == (f"test {what}",)


def test_large_and_irreproducible_data_is_marked_as_partly_read(monkeypatch):
    random = np.random.default_rng()
    first, again = (custom(Augmented(1, random.random)).contents for _ in range(2))
    assert first == again and first.is_partial

    monkeypatch.setattr(raw_contents, "MAX_ITEMS", 10)
    monkeypatch.setattr(raw_contents, "SAMPLED_ITEMS", 2)
    first, other = (custom((rows(seed), rows(0)), is_raw=True).contents for seed in (1, 2))
    assert first.is_partial and first.digest != other.digest


def test_the_folds_of_one_dataset_have_one_digest_of_all_parts():
    first, second = (custom(KINDS["classes"][0](1), folds=3, fold=fold).contents for fold in (0, 1))
    assert first.parts["all"] == second.parts["all"] and first.parts["test"] != second.parts["test"]


def test_a_script_has_the_digest_of_its_files_without_run_folders(tmp_path, monkeypatch):
    root = tmp_path / "data"
    (root / "runs/one").mkdir(parents=True)
    assert contents.of_folder(root) is None
    (root / "table.csv").write_text("1,0\n" * 100_000)
    first = contents.of_folder(root)
    for name in ("runs/one/experiment.yaml", "runs/one/log.txt", ".cache"):
        (root / name).write_text("text")
    assert contents.of_folder(root) == first

    (root / "table.csv").write_text("1,0\n" * 41_234 + "1,1\n" + "1,0\n" * 58_765)
    assert contents.of_folder(root).digest != first.digest
    monkeypatch.setattr(contents, "MAX_BYTES", 100)
    assert contents.of_folder(root).is_partial


# --- local runs -------------------------------------------------------------------------------------------

CODE = """
import numpy as np
def dataset(root):
    return tuple((np.load(f"{root}/{part}.npy"), np.arange(count) % 2) for part, count in (("train", 20), ("test", 8)))
"""


def train(folder, name, train_seed=0, test_seed=0, steps=2):
    for part, seed, count in (("train", train_seed, 20), ("test", 100 + test_seed, 8)):
        np.save(folder / f"{part}.npy", rows(seed, count).numpy())
    (folder / "code.py").write_text(CODE)
    settings = {
        "name": "rows",
        "device": "cpu",
        "data": {"name": "own", "root": str(folder), "batch_size": 4, "split": {"kind": "own"}},
        "classifier": {"name": "logistic"},
        "mode": {"name": "local"},
        "run": {"steps": steps},
    }
    (folder / "settings.yaml").write_text(json.dumps(settings))
    words = ["0", "--config", folder / "settings.yaml", "--code", folder / "code.py", "--out", folder / name]
    words += ["--resume", "latest"] * (folder / name).exists()
    assert main(list(map(str, words))) == 0
    return folder / name


def findings(*runs):
    entries = read(runs)
    return json.loads(as_json(entries, groups(entries))).get("data")


@pytest.mark.slow
def test_runs_on_two_custom_datasets_of_equal_size_are_told_apart(tmp_path, capsys):
    runs = [train(tmp_path, "a"), train(tmp_path, "b"), train(tmp_path, "c", test_seed=1)]
    assert findings(*runs[:2]) is None
    assert findings(*runs)["differs"] == [{"site": "0", "in": ["c"], "from": ["a", "b"], "what": ["test samples"]}]
    entries = read(runs)
    assert [len(group.entries) for group in groups(entries)] == [2, 1] and entries[0].data != entries[2].data

    capsys.readouterr()
    _log_comparison(runs, Log())
    texts = [as_markdown(entries, groups(entries)), Page(compare_page(entries, groups(entries))).text]
    assert all(findings(*runs)["notes"][0] in text for text in [*texts, "".join(capsys.readouterr())])


@pytest.mark.slow
def test_a_run_keeps_the_digests_of_the_data_that_it_trained_on(tmp_path):
    first, second = train(tmp_path, "a"), train(tmp_path, "b")
    train(tmp_path, "b", train_seed=1)
    assert findings(first, second) is None, "nothing was left to train"
    train(tmp_path, "b", train_seed=1, steps=3)
    assert findings(first, second)["changed_during"] == {"0": ["b"]}


@pytest.mark.slow
def test_a_run_without_content_digests_is_unknown_and_resumes_as_unchanged(tmp_path):
    first, second = train(tmp_path, "a"), train(tmp_path, "b")
    (second / "w0" / content_digests.FILE).unlink()
    found = findings(first, second)
    assert (found["unknown"], found["differs"]) == ({"0": ["b"]}, [])
    entries = read([first, second])
    stored = json.loads((second / "w0/data.json").read_text())["digest"]
    assert "unknown" in entries[1].data and stored[:8] in entries[1].data
    assert "different data" not in compare_page(entries, groups(entries))
    train(tmp_path, "b", steps=3)
    assert findings(first, second) is None


# --- a study ----------------------------------------------------------------------------------------------


def tags_of(home, digests, seats=("berlin", "paris"), worker=0, **blocks):
    home.mkdir(exist_ok=True)
    content_digests.write(home, digests, is_resumed=False)
    return data_tags.of(outgoing_of(Study(home, seats, **blocks).settings), worker, home)


def move(root, old, new):
    (root / old).rename(root / new)


CHANGES = {
    "renamed": (lambda root: move(root, "train/a/0.pgm", "train/a/z.pgm"), None),
    "relabelled": (lambda root: move(root, "train/a/0.pgm", "train/b/z.pgm"), "training labels"),
    "relabelled test": (lambda root: move(root, "test/b/0.pgm", "test/a/z.pgm"), "test labels"),
    "removed": (lambda root: (root / "test/a/0.pgm").unlink(), "test samples"),
    "moved": (lambda root: move(root, "train/a/0.pgm", "test/a/z.pgm"), "split into training and test data"),
    "class": (
        lambda root: [move(root, f"{part}/b", f"{part}/c") for part in ("train", "test")],
        "classes, training labels, test labels",
    ),
}


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("change", CHANGES)
def test_every_format_of_a_study_names_the_site_and_what_changed(tmp_path, change):
    apply, expected = CHANGES[change]
    data = pictures(tmp_path / "data", classes(*PARTS, count=4))
    before = tags_of(tmp_path / "w", summary_of(data).contents)
    apply(tmp_path / "data")
    after = tags_of(tmp_path / "w", summary_of(data).contents)
    experiments = [
        submitted(tmp_path, number, [site(0, 0.5, data=before), site(1, 0.5, data=tags)])
        for number, tags in ((1, before), (2, after), (3, after))
    ]
    comparison = StudyComparison("lungs", experiments)
    page = comparison.write(tmp_path / "all")

    cell = expected and f"differs from 1 at paris ({expected})"
    assert [row.get("data") or None for row in rows_of(tmp_path / "all/table.csv")] == [None, cell, cell]
    notes = json.loads(comparison.json())["data"]["notes"]
    texts = [Page(page.read_text()).text, comparison.markdown(), (tmp_path / "all/table.tex").read_text()]
    assert len(notes) == bool(expected) and all(note in text for note in notes for text in texts)


@pytest.mark.slow
def test_other_sites_earlier_versions_and_a_lost_key_are_named(tmp_path):
    digests = custom(KINDS["classes"][0](1)).contents
    tags = tags_of(tmp_path / "w", digests)
    (tmp_path / "cache/study/data-tags.key").unlink()
    found = [
        [site(0, 0.5, data=tags), site(1, 0.5, samples=40), site(2, 0.5, data=tags)],
        [site(0, 0.5, data=tags_of(tmp_path / "w", digests)), site(1, 0.5, samples=40)],
        [site(0, 0.5, data=tags), site(1, 0.5, samples=41), site(2, 0.5, data=tags)],
    ]
    comparison = StudyComparison("lungs", [submitted(tmp_path, n + 1, one) for n, one in enumerate(found)])
    data = json.loads(comparison.json())["data"]
    assert data["unknown"] == {"berlin": ["2"], "paris": ["1", "2"]}
    assert data["differs"] == [{"site": "paris", "in": ["3"], "from": ["2"], "what": ["training samples"]}]
    assert [one["in"] for one in data["sites"]] == [["1", "3"], ["2"]]
    assert comparison.table().rows[1]["data"].text == "without oslo; unknown at berlin and paris"


@pytest.mark.parametrize(
    ("state", "cell"), [("results lost", "unknown"), ("results awaited", "unknown"), ("declined", "without paris")]
)
def test_a_site_whose_results_are_missing_has_still_taken_part(tmp_path, state, cell):
    found = [[site(0, 0.5), SiteRecord(1, "paris", state, 0)], [site(0, 0.5), site(1, 0.5)]]
    comparison = StudyComparison("lungs", [submitted(tmp_path, n + 1, one) for n, one in enumerate(found)])
    assert comparison.table().rows[0]["data"].text.startswith(cell)


def test_the_methods_name_only_the_sites_that_have_evaluated_and_compared(tmp_path):
    verdict = Verdict(step=10, overall=Comparison(20, 0.5, 0.75, 0.1, 0.4), batches=5)
    untested = SiteRecord(2, "oslo", "finished", 10, SiteReport(step=10, took_part=10))
    Journal(tmp_path, 1, print).metric(10, 10, "accuracy", 0.5, 0.0)
    methods = report(tmp_path, [site(0, 0.5, verdict=verdict), site(1, 0.5), untested])["methods"]
    assert "berlin and paris evaluated" in methods and "The site berlin compared" in methods


@pytest.mark.slow
def test_folds_on_changed_data_of_equal_size_are_incomplete(tmp_path):
    def fold_of(fold, seeds):
        digests = [custom(KINDS["classes"][0](seed), folds=3, fold=fold).contents for seed in seeds]
        found = [site(worker, 0.5, data=tags_of(tmp_path / "w", one)) for worker, one in enumerate(digests)]
        return submitted(tmp_path, fold + 1, found, fold)

    comparison = StudyComparison("lungs", [fold_of(0, (1, 2)), fold_of(1, (1, 2)), fold_of(2, (1, 3))])
    comparison.write(tmp_path / "all")
    assert [row["data"] for row in rows_of(tmp_path / "all/folds-1-3.csv")] == ["", "differs between the folds"]
    (row,) = comparison.table().rows
    assert "paris" in row["data"].text and [row[f"at {name}"].text[-1] for name in ("berlin", "paris")] == ["0", "*"]


def test_tags_share_no_value_with_the_digests_or_with_another_seat(tmp_path):
    def values(one):
        return {one.classes, *(digest for part in one.parts.values() for digest in (part.samples, part.labels))}

    digests = custom(KINDS["classes"][0](1)).contents
    berlin, paris = (tags_of(tmp_path / "w", digests, worker=worker) for worker in (0, 1))
    assert values(berlin).isdisjoint(values(digests) | values(paris)) and len(values(berlin)) == 9
    assert tags_of(tmp_path / "w", digests, ("oslo", "berlin"), worker=1) == berlin
    assert (tmp_path / "cache/study/data-tags.key").stat().st_mode & 0o077 == 0
    assert ContentDigests.__struct_fields__ == study_outgoing.DATA_FIELDS


def test_a_report_has_the_tags_and_not_the_digests(tmp_path):
    study = Study(tmp_path, ["berlin", "paris"])
    setup = build_setup(study.settings, 1)
    tags = tags_of(tmp_path / "w1", setup.found.contents, worker=1)
    with study.bus(study.settings, 1) as gate:
        site_report.send(gate, setup, tmp_path, 4)
    assert msgspec.convert(study.hub.reports[1], SiteReport).data == tags != setup.found.contents


@pytest.mark.parametrize("privacy", [{"epsilon": 4}, {"secure_sum": 3}])
def test_no_tag_leaves_with_an_epsilon_or_a_secure_sum(tmp_path, privacy):
    blocks = {
        "data": {"name": "folder", "batch_size": 8, "classes": ["x", "y"], "channels": 1, "split": {"kind": "own"}},
        "classifier": {"name": "private" if "epsilon" in privacy else "logistic"},
        "bus": {"on_isolation": "wait"},
        "privacy": privacy,
        "optimiser": {},
        "run": {},
    }
    digests, seats = custom(KINDS["classes"][0](1)).contents, ["berlin", "paris", "oslo"]
    assert tags_of(tmp_path / "w", digests, seats, **blocks) is None
    study = Study(tmp_path, seats, **blocks)
    with study.bus(study.settings, 0) as gate, pytest.raises(UnlistedMessageError):
        gate.put_report(msgspec.json.encode(SiteReport(step=1, took_part=1, data=digests)), 60)
