"""What the sites of a study report after a full disk, a lost folder or an empty relay."""

import functools
import shutil

import pytest

from degan import user_code
from degan.core.runtime import final_model
from degan.features.study.records.sites import SiteRecord, attended
from degan.features.study.site import site_report
from degan.settings.private_defaults import ROUNDS
from degan.storage.runs import attendance, provenance
from tests.pins import test_worker_order as order
from tests.support.memory_bus import MemoryBus
from tests.support.pretrained import RANDOM, random_resnet

pytestmark = pytest.mark.slow

STEPS = 4


class Study(order.Sites):
    """Two sites, with the newest finish mark and report of each."""

    def __init__(self, root, patch):
        super().__init__(root, patch)
        self.marks, self.reports = {}, {}
        encode, store = provenance.encode_mark, site_report._store

        def encoding(settings, incarnation, origin):
            self.marks[origin.seat] = origin
            return encode(settings, incarnation, origin)

        def storing(bus, report, origin):
            self.reports[origin.seat] = report
            store(bus, report, origin)

        patch.setattr(provenance, "encode_mark", encoding)
        patch.setattr(site_report, "_store", storing)

    def again(self, settings, worker):
        order.in_threads([functools.partial(self.work, settings, worker, "--resume", "latest")])

    def counts(self):
        found = [SiteRecord(0, seat, "finished", STEPS, self.reports[seat], one) for seat, one in self.marks.items()]
        return attended(found)


@pytest.fixture
def study(tmp_path, monkeypatch):
    user_code.give({})
    return Study(tmp_path, monkeypatch)


def fill_disk_after_one_step(patch):
    write = attendance.Attendance.write

    def writing(record, home):
        if attendance.size(record.took_part) > 1:
            raise OSError("the disk is full")
        write(record, home)

    patch.setattr(attendance.Attendance, "write", writing)


@pytest.mark.costly
def test_the_leaders_record_outlives_full_disks_an_empty_relay_and_a_lost_folder(study, monkeypatch):
    settings = study.settings(run={"steps": STEPS})
    with monkeypatch.context() as patch:
        fill_disk_after_one_step(patch)
        study.run(settings)
    assert study.reports["oslo"].took_part == 1
    assert study.counts() == {"oslo": (STEPS, True), "berlin": (STEPS, True)}

    assert study.marks["berlin"].attendance == study.marks["oslo"].attendance, "a successor would have the record"

    before = study.marks.pop("oslo")
    with monkeypatch.context() as patch:
        patch.setattr(MemoryBus, "get_finish_marks", lambda bus: {})
        study.again(settings, 0)
    assert study.marks["oslo"] == before

    shutil.rmtree(study.root / "berlin")
    report = study.reports["berlin"]
    study.again(settings, 1)
    record = attendance.read(study.root / "berlin/w1", 1)
    assert (record.took_part, record.unknown) == ([(1, STEPS)], []) and study.reports["berlin"] is report


@pytest.mark.costly
def test_without_a_leader_what_is_lost_is_unknown(study, monkeypatch):
    settings = study.settings(run={"steps": STEPS}, mode={"name": "partial_exchange", "slack": 0})
    fill_disk_after_one_step(monkeypatch)
    study.run(settings)
    assert study.counts() == {"oslo": (1, False), "berlin": (1, False)}

    shutil.rmtree(study.root / "berlin")
    study.again(settings, 1)
    assert attendance.read(study.root / "berlin/w1", 1).unknown == [(1, STEPS)]


@pytest.mark.costly
def test_a_mark_has_what_the_ledger_has_charged_also_after_a_lost_folder(study, tmp_path_factory, monkeypatch):
    random_resnet(cache := tmp_path_factory.mktemp("cache"), below="layer4")
    monkeypatch.setenv("DEGAN_CACHE", str(cache))
    monkeypatch.setitem(ROUNDS, "classifier", 2)
    classifier = {"name": "private", "features": RANDOM, "image_size": 16}
    blocks = {"classifier": classifier, "privacy": {"epsilon": 3, "tick_s": 0}, "optimiser": None, "mode": None}
    settings = study.settings(run={"evaluate_every": 0}, **blocks)
    study.run(settings)
    assert [one.epsilon for one in study.marks.values()] == [3, 3]

    shutil.rmtree(study.root / "berlin")
    monkeypatch.setattr(final_model, "own_provenance", lambda bus, settings: None)
    study.again(settings, 1)
    mark = study.marks["berlin"]
    assert (mark.is_taken, mark.unit, mark.epsilon) == (True, "patient", 3)
