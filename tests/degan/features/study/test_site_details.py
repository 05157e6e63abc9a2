"""A site's curves, attendance and results by class: what leaves it, and with whose consent."""

import itertools
import json

import msgspec
import pytest

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.gate import UnlistedMessageError
from degan.errors import UsageError
from degan.features.study.records.site_details import ByClass, ClassResult, History, Versions, withheld_classes
from degan.features.study.records.sites import SiteReport
from degan.features.study.site.site_details import MAX_POINTS, SiteDetails
from degan.features.verdict.records import OfClass, Verdict
from degan.outgoing import fields as outgoing_fields
from degan.settings.schema.bus import Security
from degan.storage.runs.attendance import Attendance
from degan.storage.runs.journal import Journal
from peers.types import Lease
from tests.support.studies import STEPS, Study

BOTH = {"share_curves": True, "share_classes": True}
HISTORY = History(step=2, took_part=[(1, 2)], curves={"accuracy": [(2, 0.5)]})
BY_CLASS = ByClass(step=2, metric="accuracy", classes=[ClassResult("ill", 9, 0.5)])


def study_with(folder, **run):
    return Study(folder, ["berlin", "paris"], run={"steps": STEPS, **run})


def journal_of(folder, worker=0):
    journal = Journal(folder, worker, print)
    journal.folder.mkdir(exist_ok=True)
    return journal


def send(study, fields):
    """Pass the fields through the gate as news, and return what the relay has."""
    lease = Lease(0, "life1", "host", 1, "", "training")
    with study.bus(study.settings, 0) as gate:
        gate.acquire_lease(lease, 60, lambda old: True)
        gate.set_status(msgspec.json.encode({"stats": {}, "metrics": {}, **fields}))
        gate.renew_lease(lease, 60)
    return study.hub.news[0]


@pytest.mark.parametrize(("curves", "classes"), list(itertools.product([False, True], repeat=2)))
def test_each_record_leaves_only_with_its_own_consent(tmp_path, curves, classes):
    study = study_with(tmp_path, share_verdict=True, share_curves=curves, share_classes=classes)
    news = send(study, {"history": HISTORY, "by_class": BY_CLASS})
    assert ("history" in news, "by_class" in news) == (curves, classes)

    for fields, is_allowed in (({"history": HISTORY}, curves), ({"by_class": BY_CLASS}, classes)):
        study.hub.reports.clear()
        with study.bus(study.settings, 0) as gate:
            report = msgspec.json.encode(SiteReport(step=2, took_part=2, **fields))
            if is_allowed:
                gate.put_report(report, 60)
            else:
                pytest.raises(UnlistedMessageError, gate.put_report, report, 60)
        assert bool(study.hub.reports) == is_allowed


@pytest.mark.parametrize(
    "fields",
    [
        {"history": {"step": 1, "files": ["a.png"]}},
        {"history": {"step": 1, "versions": {"host": "pacs"}}},
        {"by_class": {"step": 1, "patients": [7]}},
        {"by_class": {"classes": [["ill", 9, 0.5, None, "patient 7"]]}},
    ],
)
def test_the_gate_refuses_an_unlisted_field(tmp_path, fields):
    study = study_with(tmp_path, **BOTH)
    with pytest.raises(UnlistedMessageError):
        send(study, fields)
    with study.bus(study.settings, 0) as gate, pytest.raises(UnlistedMessageError):
        gate.put_report(json.dumps({"step": 1, **fields}).encode(), 60)
    assert not study.hub.news and not study.hub.reports


def test_the_allow_list_has_every_field():
    listed = (
        outgoing_fields.HISTORY_FIELDS,
        outgoing_fields.VERSION_FIELDS,
        outgoing_fields.BY_CLASS_FIELDS,
        outgoing_fields.CLASS_FIELDS,
    )
    assert tuple(one.__struct_fields__ for one in (History, Versions, ByClass, ClassResult)) == listed


@pytest.mark.parametrize("setting", BOTH)
@pytest.mark.parametrize("privacy", [{"epsilon": 4}, {"secure_sum": 3}])
def test_an_epsilon_and_a_secure_sum_refuse_the_settings(setting, privacy):
    plain = {
        "name": "lungs",
        "peers": {"relay": "rediss://localhost:1", "seats": ["a", "b", "c"]},
        "data": {"name": "folder", "classes": ["x", "y"], "channels": 1, "split": {"kind": "own"}},
        "classifier": {"name": "private" if "epsilon" in privacy else "logistic"},
        "mode": {"name": "federated", "fraction": 1},
        "bus": {"on_isolation": "wait"},
        "privacy": privacy,
    }
    degan.settings.build(plain)
    with pytest.raises(UsageError, match=f"run.{setting}"):
        degan.settings.build(plain | {"run": {setting: True}})


def test_nothing_leaves_by_default_with_noise_or_outside_a_study(tmp_path):
    noise = {"name": "gossip", "noise": {"kind": "gaussian", "std": 1, "clip": 1}}
    noisy = Study(tmp_path, ["berlin", "paris"], mode=noise, run={"steps": STEPS, **BOTH}).settings
    outside = msgspec.structs.replace(study_with(tmp_path, **BOTH).settings, security=Security())
    journal_of(tmp_path).metric(1, 1, "accuracy_by_class", [0.5], 0.0, classes=["ill"], counts=[9])
    for settings in (study_with(tmp_path).settings, noisy, outside):
        details = SiteDetails(outgoing_of(settings), 0, tmp_path)
        assert (details.history(1), details.by_class(1), details.extend(b"{}", 1)) == (None, None, b"{}")
        assert not any(map(outgoing_of(settings).sends, ("curves", "class_metrics")))


def test_the_history_is_the_sites_own_and_ends_at_the_current_step(tmp_path):
    journal = journal_of(tmp_path)
    for step, value in ((1, 0.1), (2, 0.2), (3, 0.3), (4, 0.4), (2, float("nan")), (3, 0.3), (4, 0.4)):
        journal.metric(step, step, "accuracy", value, 0.0)
    journal_of(tmp_path, 1).metric(1, 1, "auroc", 0.9, 0.0)
    Attendance(took_part=[(1, 1), (3, 4)]).write(journal.folder)
    details = SiteDetails(outgoing_of(study_with(tmp_path, **BOTH).settings), 0, tmp_path)

    history = details.history(3)
    assert history.curves == {"accuracy": [(1, 0.1), (2, None), (3, 0.3)]} and history.took_part == [(1, 1), (3, 3)]
    journal.metric(5, 5, "accuracy", 0.5, 0.0)
    live = json.loads(details.extend(journal.newest, 5))["history"]
    assert live["curves"]["accuracy"][-1] == [5, 0.5] and live["step"] == 4, "attendance is written later"


def test_a_long_curve_keeps_its_ends_and_says_that_it_is_thinned(tmp_path):
    journal = journal_of(tmp_path)
    for step in range(2 * MAX_POINTS):
        journal.metric(step, step, "accuracy", step / 1000, 0.0)
    details = SiteDetails(outgoing_of(study_with(tmp_path, **BOTH).settings), 0, tmp_path)
    for last in (MAX_POINTS - 1, MAX_POINTS, 2 * MAX_POINTS - 2, 2 * MAX_POINTS - 1):
        history = details.history(last)
        steps = [step for step, _ in history.curves["accuracy"]]
        assert len(steps) <= MAX_POINTS and (steps[0], steps[-1]) == (0, last)
        assert history.is_thinned == (len(steps) < last + 1)


@pytest.mark.parametrize(
    ("counts", "hidden"),
    [
        ([5, 0, 80], set()),
        ([50, 4, 9], {1, 2}),
        ([3, 3, 9], {0, 1}),
        ([1, 2, 9, 50], {0, 1, 2}),
        ([3, 97], {0, 1}),
        ([0, 2], {1}),
    ],
)
def test_no_small_class_can_be_recovered_from_the_total(counts, hidden):
    assert withheld_classes(counts) == hidden


def test_small_classes_are_withheld_from_an_evaluation_and_from_a_verdict(tmp_path):
    journal, names = journal_of(tmp_path), ["a", "b", "c", "d"]
    details = SiteDetails(outgoing_of(study_with(tmp_path, **BOTH).settings), 0, tmp_path)
    journal.metric(0, 0, "accuracy_by_class", [0.0] * 4, 0.0, classes=names, counts=[2, 8, 40, 0])
    assert details.by_class(0) is None, "the model is untrained"

    journal.metric(4, 4, "accuracy_by_class", [1.0, 0.5, 0.75, float("nan")], 0.0, classes=names, counts=[2, 8, 40, 0])
    hidden = [ClassResult("a", None, None), ClassResult("b", None, None)]
    assert details.by_class(4).classes == [*hidden, ClassResult("c", 40, 0.75), ClassResult("d", 0, None)]
    verdict = Verdict(
        step=4, classes=[OfClass(name, 9, n, 0.25, 0.75) for name, n in zip("abc", (2, 8, 40), strict=True)]
    )
    assert details.by_class(4, verdict).classes == [*hidden, ClassResult("c", 40, 0.75, 0.25)]
