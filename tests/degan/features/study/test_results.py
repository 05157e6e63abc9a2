"""Whose model and whose figures the organiser and late sites get, where sites disagree or the study has changed."""

import dataclasses
import json

import pytest

import degan.settings
from degan.core.runtime import final_model
from degan.features.study.records import sites
from degan.features.study.site import site_report
from degan.features.study.status import snapshots
from degan.storage.runs import attendance, polled
from degan.storage.runs.journal import Journal
from peers.bus.redis.observer import NodeStatus
from peers.types import Lease
from tests.support.studies import PLAIN, STEPS, Site, Study, figure, named_by

FOUR = ["berlin", "hamburg", "oslo", "paris"]


@pytest.fixture
def study(tmp_path):
    return Study(tmp_path, FOUR)


def invited(study):
    return [Site(study, name) for name in study.seats]


def states(study):
    return [row["state"] for row in study.rows().values()]


def figures(study):
    return [named_by(row["accuracy"]) for row in study.rows().values() if row["accuracy"]]


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("liar", [0, 1, 2])
def test_one_site_cannot_replace_the_model(study, liar):
    *three, late = invited(study)
    for site in three:
        site.finish(7)
    assert (study.report(), study.model()) == (0, 7)
    study.restart()

    three[liar].finish(7, weights=0)
    assert late.take() is None and late.must_wait()
    assert (study.report(), study.model(), states(study)[liar]) == (0, 7, "other model")
    assert three[liar].name not in dict(figures(study))

    study.out = study.folder / "fresh"
    assert (study.report(), study.model()) == (2, None)
    assert not three[liar - 1].repeat(7)
    assert (late.take(), study.report(), study.model()) == (7, 0, 7)


@pytest.mark.slow
def test_weights_that_are_not_those_of_their_mark_are_not_taken(study):
    first, second, _, late = invited(study)
    second.finish(7, gives=False)
    with first.bus() as bus:
        models = first.hold(7)
        first.hold(0)
        first._post(bus, models, gives=True)
    assert (late.take(), study.report(), study.model()) == (None, 2, None)


@pytest.mark.slow
def test_a_checkpoint_that_has_changed_is_not_offered(study):
    first, second, _, late = invited(study)
    first.finish(7), second.finish(7)
    study.restart()
    assert first.repeat(7, weights=0) and late.take() is None
    second.repeat(7)
    assert (late.take(), study.report(), study.model(), states(study)[0]) == (7, 0, 7, "other model")


@pytest.mark.slow
def test_sites_that_took_a_model_do_not_outvote_those_that_trained(study):
    liar, late, *honest = invited(study)
    liar.finish(7, weights=0)
    assert (late.take(), study.report(), study.model()) == (0, 0, 0), "nobody contradicts it yet"
    for site in honest:
        site.finish(7)
    assert (study.report(), study.model(), study.model(study.out / "earlier/1")) == (0, 7, 0)
    assert late.repeat(0, is_taken=True) and late.take() == 7
    assert (study.report(), states(study)) == (0, ["other model", "finished", "finished", "finished"])


@pytest.mark.slow
def test_a_tie_gives_no_model_until_one_site_gives_way(study):
    first, second, _, late = invited(study)
    first.finish(7), second.finish(7, weights=0)
    assert (late.take(), study.report(), study.model(), figures(study)) == (None, 2, None, [])
    assert (second.take(), study.report(), study.model()) == (7, 0, 7)


@pytest.mark.slow
def test_a_new_seat_does_not_let_one_site_replace_the_model(study):
    for site in invited(study)[:3]:
        site.finish(7)
    study.seats = [*FOUR, "lyon"]
    lyon = Site(study, "lyon")
    with lyon.bus() as bus:
        assert final_model.finished_with_other_settings(bus, lyon.settings) == FOUR[:3]
    Site(study, "berlin").finish(7, weights=0)
    assert (study.report(), study.model(), states(study)[:3]) == (0, 7, ["other model", "finished", "finished"])


@pytest.mark.slow
@pytest.mark.parametrize("outlier", [0.0, float("nan")])
def test_of_models_that_differ_the_medoid_is_taken(tmp_path, outlier):
    study = Study(tmp_path, FOUR, mode={"name": "gossip", "graph": {"kind": "complete"}})
    *three, late = invited(study)
    for site, weights in zip(three, (outlier, 7, 7.25), strict=True):
        site.finish(7, weights=weights)
    assert (late.take(), study.report(), study.model(), set(states(study))) == (7, 0, 7, {"finished"})


@pytest.mark.slow
def test_a_site_with_other_class_names_has_no_figures(study):
    *three, _ = invited(study)
    three[0].setup = dataclasses.replace(three[0].setup, facts=three[0].setup.facts | {"data (classes)": "others"})
    for site in three:
        site.finish(7)
    assert (study.report(), states(study)[:3]) == (0, ["other model", "finished", "finished"])


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"optimiser": {"lr": 0.01}}, {"data": PLAIN["data"] | {"batch_size": 4}}])
def test_a_second_experiment_moves_the_first_aside(study, change):
    for site in invited(study):
        site.finish(1)
    study.report()
    study.edit(**change)
    assert (study.report(), study.model(), figures(study), set(states(study))) == (0, None, [], {"other settings"})
    assert study.model(study.out / "earlier/1") == 1 and (study.out / "earlier/1/table.csv").exists()

    first, second, late, _ = invited(study)
    assert late.take() is None and not late.must_wait()
    first.finish(2), second.finish(2)
    assert (study.report(), study.model(), figures(study)) == (0, 2, [("berlin", 2), ("hamburg", 2)])


@pytest.mark.slow
def test_figures_follow_their_seat_also_after_its_slot_is_overwritten(tmp_path):
    study = Study(tmp_path, ["hamburg", "paris"])
    for site in invited(study):
        site.finish(1)
    study.seats = ["hamburg", "lyon", "paris"]
    assert (study.report(), study.model(), figures(study)) == (0, 1, [("hamburg", 1), ("paris", 1)])

    Site(study, "hamburg").repeat(1)
    assert Site(study, "lyon").take() == 1
    assert (study.report(), figures(study)) == (0, [("hamburg", 1), ("lyon", 1), ("paris", 1)])


def test_a_failed_site_is_named_and_shows_no_untrained_model(study):
    first, second, third, _ = invited(study)
    first.stop(1, step=0, has_failed=True), second.stop(1, step=0)
    third.finish(1), third.stop(1, has_failed=True)
    study.report()
    assert (states(study), figures(study)) == (["failed", "gone", "finished", "missing"], [("oslo", 1)])


def test_a_live_site_counts_for_the_experiment_that_it_trains(study):
    Site(study, "berlin").stop(1)
    news = study.hub.news[0]
    study.edit(optimiser={"lr": 0.01})

    def seen(incarnation):
        lease = Lease(0, incarnation, "host", 1, "", "training", step=3)
        one = snapshots.seen(study.settings, [NodeStatus(lease, news), *[NodeStatus()] * 3])["workers"][0]
        return one["state"], one["metrics"]

    assert seen(news["incarnation"]) == ("other settings", {}) and seen("later") == ("training", {})


@pytest.mark.slow
def test_sites_that_share_a_run_folder_report_their_own_figures(study, tmp_path):
    berlin, hamburg, *_ = invited(study)
    for site in (berlin, hamburg):
        site.finish(1)
        journal = Journal(tmp_path / "shared", site.worker, print)
        journal.folder.mkdir(parents=True)
        journal.metric(STEPS, STEPS, "accuracy", figure(site.name, 2), 0.0)
    with berlin.bus() as bus:
        berlin.hold(1)
        site_report.send(bus, berlin.setup, tmp_path / "shared", STEPS)
    assert study.report() == 0 and figures(study) == [("berlin", 2), ("hamburg", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["relay", "organiser", "nobody"])
def test_a_finished_seat_that_takes_the_model_into_a_new_folder_keeps_its_report(study, tmp_path, holder):
    berlin, hamburg, *_ = invited(study)
    for site in (berlin, hamburg):
        site.finish(1)
    if holder == "organiser":
        assert study.report() == 0
    if holder != "relay":
        del study.hub.reports[berlin.worker], study.hub.news[berlin.worker]
    journal = Journal(tmp_path / "second", berlin.worker, print)
    journal.folder.mkdir(parents=True)
    journal.metric(STEPS, STEPS, "accuracy", figure("berlin", 2), 0.0)
    attendance.Attendance(giver=0).write(journal.folder)
    with berlin.bus() as bus:
        site_report.send(bus, berlin.setup, tmp_path / "second", STEPS)
    kept = [] if holder == "nobody" else [("berlin", 1)]
    assert study.report() == 0 and figures(study) == [*kept, ("hamburg", 1)]
    # The organiser waits for a finished site until it has a report.
    assert sites.read(study.out).sites[berlin.worker].report is not None


def test_a_repeated_command_leaves_no_further_copy(study):
    first, second, *_ = invited(study)
    first.finish(7), second.finish(7, gives=False)
    for site in (first, second, first):
        site.repeat(7)
    assert len(study.hub.boards) == 1


# --- what degan 0.2.0 has left ---------------------------------------------------------------------------


def remove_provenance_at_relay(study):
    for slot, mark in study.hub.marks.items():
        study.hub.marks[slot] = mark.rpartition(b"\n")[0]
    for record in (*study.hub.reports.values(), *study.hub.news.values()):
        record.pop("provenance")


@pytest.fixture
def ended(study):
    first, second, third, _ = invited(study)
    first.finish(1), second.finish(1, gives=False), third.stop(1)
    return study


@pytest.mark.slow
def test_saved_marks_and_reports_of_0_2_0_open(ended):
    remove_provenance_at_relay(ended)
    ended.restart()
    ended.report()
    assert states(ended) == ["finished", "finished", "missing", "missing"]
    assert figures(ended) == [("berlin", 1), ("hamburg", 1)]
    assert not Site(ended, "berlin").repeat(1) and (ended.report(), ended.model()) == (0, 1)


@pytest.mark.parametrize("change", ["settings", "seats"])
def test_results_of_0_2_0_do_not_pass_for_those_of_a_changed_study(ended, change):
    remove_provenance_at_relay(ended)
    if change == "seats":
        ended.seats = ["lyon", *FOUR]
    else:
        ended.edit(optimiser={"lr": 0.01})
    assert (ended.report(), ended.model()) == (0, None) and set(states(ended)) == {"missing"}


@pytest.mark.slow
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_folder_of_0_2_0_keeps_its_results_only_for_its_own_settings(ended, is_changed):
    ended.report()
    remove_provenance_at_relay(ended)
    stored = json.loads((ended.out / polled.FILE).read_text())
    for site in stored["sites"]:
        del site["provenance"]
    (ended.out / polled.FILE).write_text(json.dumps({"sites": stored["sites"], "digests": {}}))
    if is_changed:
        # That release wrote the new settings beside the first model.
        ended.edit(optimiser={"lr": 0.01})
        (ended.out / "experiment.yaml").write_text(degan.settings.dump(ended.settings))
    assert (ended.report(), ended.model()) == (0, None if is_changed else 1)
    assert figures(ended) == ([] if is_changed else [("berlin", 1), ("hamburg", 1), ("oslo", 1)])


@pytest.mark.slow
@pytest.mark.parametrize("text", [b"{", b"[]", b'{"seat": 1}', b"\xff"])
def test_a_malformed_mark_is_left_out(study, text):
    first, second, _, late = invited(study)
    first.finish(7), second.finish(7)
    study.hub.marks[0] = study.hub.marks[0].partition(b"life")[0] + b"life\n" + text
    assert (late.take(), study.report(), study.model()) == (7, 0, 7)


def test_a_run_may_end_before_its_last_step(study):
    for site in invited(study)[:2]:
        with site.bus() as bus:
            site.hold(7)
            site._post(bus, final_model.models_of(site.settings, site.setup.learner, {}, STEPS - 1), gives=True)
    assert (study.report(), study.model(), states(study)[0]) == (0, 7, "finished")
    assert [path.name for path in (study.out / "w0/checkpoints").iterdir()] == [f"{STEPS - 1:06d}"]
