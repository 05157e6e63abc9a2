"""A service's memory over drawn sequences of answers, policy edits, lost files and restarts; without a relay."""

import random
import shutil
from types import SimpleNamespace

import pytest

from degan.features.study.relay.relay_queue import DROPPED_OUT, SiteState
from degan.features.study.service.folder import ExperimentRecord, ServiceFolder
from degan.features.study.service.memory import Memory
from degan.utils.paths import ledger_folder

pytestmark = pytest.mark.slow

ENDS = ("finished", *sorted(DROPPED_OUT))


@pytest.fixture(autouse=True)
def no_disk_waits(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda descriptor: None)


class Site:
    """Uses a `Memory` as the service does."""

    def __init__(self, path, draws, study="study", seat="a"):
        self.folder, self.draws = ServiceFolder(path), draws
        self.invited = SimpleNamespace(identity=study, site=seat)
        self.start()
        assert not self.state.lost
        self.state.policy = self.edit_policy()
        self.answer()

    def start(self):
        self.folder.open(self.invited, "service")
        Memory(self).check_folder()
        self.memory = Memory(self)
        self.state = self.memory.state

    def edit_policy(self):
        self.folder.policy.write_text(f"budget: {self.draws.random()}")
        return self.folder.policy.read_text()

    def answer(self):
        records = self.state.records
        number = self.draws.choice([len(records) + 1, *(k for k, one in records.items() if one.state not in ENDS)])
        record = records.setdefault(number, ExperimentRecord(digest=f"digest {number}"))
        record.state = self.draws.choice(["running", "running", "finished", self.draws.choice(ENDS)])
        record.has_begun |= record.state in ("running", "finished")
        record.is_final = record.state in ENDS
        record.serial += 1
        self.state.sums += record.state == "finished"
        assert self.memory.serials.get(number, 0) < record.serial
        self.memory.save()
        assert self.memory.serials[number] == record.serial

    def backup(self):
        return {path: path.read_bytes() for path in self.folder.path.rglob("*") if path.is_file()}

    def restore(self, backup):
        for path in self.backup():
            path.unlink()
        for path, content in backup.items():
            path.write_bytes(content)
        if not backup:
            shutil.rmtree(self.folder.path)
            self.folder.path.mkdir()

    def answers(self):
        return {
            number: (one.digest, one.serial, one.has_begun, one.is_final and one.state)
            for number, one in self.state.records.items()
        }


@pytest.mark.parametrize("seed", range(16))
def test_a_restart_keeps_all_answers_and_the_operators_last_policy(seed, tmp_path):
    draws = random.Random(seed)
    site = Site(tmp_path / "site", draws)
    neighbour = Site(tmp_path / "neighbour", draws, **draws.choice([{"study": "other"}, {"seat": "b"}]))
    backups = [{}]

    for _ in range(4):
        for _ in range(draws.randint(1, 2)):
            backups.append(site.backup())
            if draws.random() < 0.5:
                site.state.policy = site.edit_policy()
            site.answer()
        neighbour.answer()
        answers, policy, sums, newest = site.answers(), site.state.policy, site.state.sums, site.backup()

        is_lost, last_read = False, policy
        for event in draws.choices(["restore", "restore", "delete", "edit", "none"], k=6):
            if event == "restore":
                site.restore(draws.choice(backups))
                last_read = newest[site.folder.policy].decode()
            elif event == "delete":
                site.folder.policy.unlink()
            if event in ("restore", "delete"):
                is_lost, policy = True, last_read
            if event == "edit" or (event == "restore" and draws.random() < 0.4):
                policy = site.edit_policy()
            site.start()
            assert bool(site.state.lost) == is_lost
            assert (site.answers(), site.folder.policy.read_text(), site.state.sums) == (answers, policy, sums)
            # It may be a wrong folder, so what the service reads there must not outlive it.
            if is_lost and draws.random() < 0.7:
                site.state.policy = last_read = policy
                site.memory.save()

        # The operator finds the newest folder, or approves.
        if draws.random() < 0.3:
            site.restore(newest)
        else:
            site.state.lost, site.state.policy = "", policy
            site.memory.save()
        site.start()
        assert not site.state.lost


@pytest.mark.parametrize("seed", range(24))
def test_without_its_copy_a_site_learns_of_lost_answers_from_the_relay_or_another_site(seed, tmp_path):
    draws = random.Random(seed)
    site = Site(tmp_path / "site", draws)
    history = []
    for _ in range(5):
        site.answer()
        history.append((site.backup(), {number: one.published() for number, one in site.state.records.items()}))
    answers, published = site.answers(), history[-1][1]

    other = Site(tmp_path / "other", draws, seat="b")
    other.state.records = {number: ExperimentRecord(digest=one.digest) for number, one in published.items()}
    for _, states in draws.sample(history, len(history)):
        other.memory.compare({"a": states, "c": states})
    seen = {number: one.published() for number, one in other.state.records.items()}
    assert all(seen[number].seen == dict.fromkeys("ac", one.serial) for number, one in published.items())

    backup, old = draws.choice(history)
    site.restore(backup)
    shutil.rmtree(ledger_folder())
    site.start()
    foreign = {number: SiteState("finished", digest="replaced", serial=9, seen={"a": 9}) for number in old}
    site.memory.compare({"a": foreign, "b": foreign})
    assert not site.state.lost

    outdated = {number for number in published if published[number] != old.get(number)}
    for _ in range(2):
        records = site.state.records
        if seed % 2:
            site.memory.compare({"a": published})
            assert site.answers() == answers and bool(site.state.lost) == bool(outdated)
            assert all(one.is_lost == (k in outdated and one.state == "finished") for k, one in records.items())
        else:
            site.memory.compare({"b": seen})
            assert bool(site.state.lost) == bool(outdated & old.keys())
            assert all(one.state == ("declined" if k in outdated else old[k].state) for k, one in records.items())
        site.memory.save()
        site.start()
