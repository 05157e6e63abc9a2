"""The life of a study as a state machine: in any order of events, no figure and no model passes for another's."""

import itertools

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test

from tests.support.secured import tls_server
from tests.support.studies import PLAIN, SITES, RealStudy, Site, Study, named_by

# For each block its two values. The sites do not compare their batch sizes.
EDITS = {"optimiser": (PLAIN["optimiser"], {"lr": 0.01}), "data": (PLAIN["data"], PLAIN["data"] | {"batch_size": 4})}


class Life(RuleBasedStateMachine):
    def __init__(self, study: Study):
        super().__init__()
        self.study = study
        # The sites with a valid invitation, and for each the experiment and the seats that it names.
        self.sites: dict[str, Site] = {}
        self.invited: dict[str, tuple] = {}
        # The experiment of each training, and by site and experiment the final checkpoint.
        self.trainings: dict[int, tuple] = {}
        self.results: dict[tuple, tuple[int, bool]] = {}
        self.invite_all()

    def teardown(self):
        try:
            self.report()
        finally:
            self.study.close()

    @property
    def experiment(self):
        return self.study.plain["optimiser"]["lr"], self.study.plain["data"]["batch_size"]

    @rule(pick=st.integers(0, 4))
    def invite(self, pick):
        seats = self.study.seats
        name = seats[pick % len(seats)]
        # The relay now knows the seats, and locks out whoever has lost its number.
        self.sites = {one: site for one, site in self.sites.items() if seats[site.worker :][:1] == [one]}
        self.sites[name], self.invited[name] = Site(self.study, name), (self.experiment, tuple(seats))

    @rule()
    def invite_all(self):
        for number in range(len(self.study.seats)):
            self.invite(number)

    @rule(block=st.sampled_from(sorted(EDITS)), invites=st.booleans())
    def edit(self, block, invites):
        self.study.edit(**{block: next(one for one in EDITS[block] if one != self.study.plain[block])})
        self.report()
        if invites:
            self.invite_all()

    @rule(name=st.sampled_from(SITES), invites=st.booleans())
    def add_or_remove_a_seat(self, name, invites):
        seats = sorted(set(self.study.seats) ^ {name})
        if len(seats) >= 2:
            self.study.seats = seats
            self.invite_all() if invites else self.invite(seats.index(name) if name in seats else 0)

    @rule()
    def restart_the_relay(self):
        self.study.restart()

    @precondition(lambda self: self.sites)
    @rule(pick=st.integers(0, 4), size=st.integers(2, 3), end=st.sampled_from(["finish", "finish", "stop", "fail"]))
    def train(self, pick, size, end):
        """Some sites with equal invitations join in new folders."""
        names = sorted(self.sites)
        terms = self.invited[names[pick % len(names)]]
        group = [self.sites[name] for name in names[pick % len(names) :] + names if self.invited[name] == terms]
        group = list(dict.fromkeys(group))[:size]
        if len(group) < 2 or any(site.must_wait() for site in group):
            return

        training = len(self.trainings) + 1
        self.trainings[training] = terms[0]
        for site in group:
            if end == "finish":
                site.finish(training, gives=site is group[0])
                self.results[site.name, terms[0]] = training, False
            else:
                site.stop(training, has_failed=end == "fail")

        if terms == (self.experiment, tuple(self.study.seats)):
            code, rows = self.report(), self.study.rows()
            state = {"finish": "finished", "stop": "gone", "fail": "failed"}[end]
            for site in group:
                assert (rows[site.name]["state"], named_by(rows[site.name]["accuracy"])) == (
                    state,
                    (site.name, training),
                )
            assert end != "finish" or (code, self.study.model()) == (0, training)

    @precondition(lambda self: self.sites)
    @rule(pick=st.integers(0, 4))
    def join(self, pick):
        """One site repeats its command, or comes late."""
        site = self.sites[sorted(self.sites)[pick % len(self.sites)]]
        experiment = self.invited[site.name][0]
        if result := self.results.get((site.name, experiment)):
            site.repeat(result[0], is_taken=result[1])
        elif (weights := site.take()) is not None:
            assert self.trainings[weights] == experiment
            self.results[site.name, experiment] = round(weights), True

    @rule()
    def look(self):
        self.report()

    def report(self) -> int:
        code, rows, model = self.study.report(), self.study.rows(), self.study.model()
        assert list(rows) == self.study.seats
        assert model is None or self.trainings[model] == self.experiment
        for name, row in rows.items():
            if row["accuracy"]:
                site, training = named_by(row["accuracy"])
                assert (site, self.trainings[training]) == (name, self.experiment)
                assert row["state"] != "finished" or model in (None, training)
            if row["state"] == "finished":
                assert (name, self.experiment) in self.results
                assert (code == 0) == (model is not None)
        return code


def live(make, tmp_path, examples, steps):
    folders = (tmp_path / str(number) for number in itertools.count())

    @seed(1)
    def machine():
        (folder := next(folders)).mkdir()
        return Life(make(folder, ["hamburg", "oslo", "paris"]))

    # A failure prints its steps; to shorten them would take minutes.
    limits = {"max_examples": examples, "stateful_step_count": steps, "phases": [Phase.generate]}
    run_state_machine_as_test(machine, settings=settings(**limits, suppress_health_check=list(HealthCheck)))


@pytest.mark.costly
def test_any_order_of_events(tmp_path):
    live(Study, tmp_path, examples=25, steps=20)


@pytest.mark.release
def test_any_order_of_events_with_a_real_relay(tmp_path):
    if tls_server() is None:
        pytest.skip("no redis-server >= 7 with TLS on PATH")
    live(RealStudy, tmp_path, examples=3, steps=15)
