"""A host that runs a whole worker of degan, with a tiny GAN and a real run folder."""

import importlib
import io
import pkgutil
import shutil
from functools import partial

import numpy as np

import degan.core
import degan.settings
from degan.assemble import assemble
from degan.core.job.budget import BudgetPoll
from degan.core.job.console import Console
from degan.core.job.incarnation import Incarnation
from degan.core.job.isolation import IsolatedError
from degan.core.job.loop import Loop
from degan.core.job.monitor import Monitor
from degan.core.job.process.origin import ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.runtime.meeting import Meeting
from degan.errors import UsageError
from degan.storage.runs import final_weights
from tests.simulator.host import Host
from tests.simulator.network import SimulatedBus
from tests.simulator.scenario import LEASE_S, TIMEOUT_S
from tests.simulator.scheduler import current

# A module that is imported during a run would keep the real clock.
for module in pkgutil.walk_packages(degan.core.__path__, "degan.core."):
    importlib.import_module(module.name)

STEPS, BATCH, SAMPLES = 4, 4, 8192
KNOWN_STEP = 0.01
EXPERIMENT = {
    "name": "run",
    "device": "cpu",
    "connect_timeout_s": TIMEOUT_S,
    "data": {"name": "gaussian-ring", "split": {"kind": "iid"}, "batch_size": BATCH},
    "model": {"name": "mlp", "latent": 2, "hidden": 4},
}
RUN = {"log_every": 10, "checkpoint_every": 10, "evaluate_every": 0, "snapshot_every": 0}


class HostConsole(Console):
    def __init__(self, host):
        super().__init__(stream=io.StringIO())
        self._host = host

    def write(self, kind, text, **fields):
        if kind == "error":
            self.failure = text
        if not text.startswith(("data", "device")):
            self._host.log(text)


class WorkerHost(Host):
    MODULES = ("degan.core.", "degan.utils.advancing")

    def __init__(self, simulation, step_s, worker, urls):
        super().__init__(simulation, step_s)
        scenario = simulation.scenario
        bus = {"lease_s": LEASE_S, "stall_timeout_s": scenario.stall_s, "on_isolation": "go_on"} | scenario.bus
        run = RUN | self._length() | scenario.settings.get("run", {})
        frozen = {"optimiser": {"generator_lr": 1e-12, "discriminator_lr": 1e-12}} if scenario.has_known_steps else {}
        self._settings = degan.settings.build(
            EXPERIMENT | scenario.settings | {"peers": urls, "mode": scenario.options, "bus": bus, "run": run} | frozen
        )
        self._number, self._home = worker, simulation.folder / f"w{worker}"
        self._learner = self._loop = self.initial = None
        self._signals = Signals()
        # What each step adds to all weights.
        self.drift = 0.0
        # The work in this worker's model, after each of its steps.
        self.work = {0: 0}
        # The step before which its next start must not be, and an event before its next estimate of the last step.
        self.least_start, self.awaited_outage = 0, None
        # Its estimates, and its step and exchanged state after the last step.
        self.lengths, self.replica = [], None
        self._resume = None if scenario.is_second_run else "latest"

    def _length(self):
        scenario, steps = self._simulation.scenario, self._simulation.last_round
        if scenario.budget == "minutes":
            return {"steps": 10 * steps, "minutes": steps * STEPS * max(scenario.step_s) / 60}
        if scenario.budget == "epochs":
            return {"steps": 10 * steps, "epochs": steps * BATCH * len(scenario.step_s) / SAMPLES}
        return {"steps": steps}

    @staticmethod
    def install(simulation, patch):
        def here():
            return next(host for host in simulation.hosts if host.process is current().process)

        def estimate(poll, *arguments, decide=BudgetPoll.decide):
            host = here()
            outage, host.awaited_outage = host.awaited_outage, None
            if outage:
                outage.wait(LEASE_S)
            host.lengths.append(decide(poll, *arguments))
            return host.lengths[-1]

        def after(owner, name, note):
            method = getattr(owner, name)

            def noted(self, *arguments):
                result = method(self, *arguments)
                note(here(), self, result, *arguments)
                return result

            patch.setattr(owner, name, noted)

        patch.setattr("degan.core.runtime.connect.RedisBus", partial(SimulatedBus, simulation.network))
        # A killed greenlet releases no lock on a file.
        patch.setattr("degan.core.job.home.lock", lambda *_: io.StringIO())
        patch.setattr(
            "degan.core.job.home.is_locked", lambda pid: simulation.hosts[int(pid.parent.name[1:])].is_running
        )
        patch.setattr("os.fsync", lambda file: None)
        for name in (
            "progress.WorkerProgress.start",
            "monitor.Monitor.evaluate",
            "monitor.Monitor.draw",
            "process.cores.Cores.share",
        ):
            patch.setattr(f"degan.core.job.{name}", lambda *_, **__: None)
        patch.setattr(BudgetPoll, "decide", estimate)
        after(Meeting, "meet", WorkerHost._note_start)
        after(Loop, "__init__", WorkerHost._note_learner)
        after(Loop, "_begin", WorkerHost._note_begun)
        after(Loop, "_next_batch", WorkerHost._note_batch)
        after(Monitor, "note_step", WorkerHost._note_step)

    def wipe(self):
        shutil.rmtree(self._home, ignore_errors=True)

    def leave(self):
        self._signals.is_leaving = True

    def stop(self):
        self._signals.is_together = True

    @staticmethod
    def check_arithmetic(simulation, finished):
        """Each step adds to a coordinate of its worker, and to a common one, which so counts the rounds."""
        scenario, steps = simulation.scenario, simulation.steps
        if not scenario.has_known_steps or not finished or (not scenario.has_history and scenario.slack):
            return
        workers = len(simulation.hosts)
        *own, common = np.mean([host.weights - host.initial for host in finished], axis=0)[: workers + 1] / KNOWN_STEP
        what = f"{steps} rounds have added {common:.2f}, by worker {np.round(own, 2)}"
        simulation.check(abs(sum(own) - common) < 0.3, f"wrong arithmetic: {what}")
        if set(scenario.kinds) <= {"stop"} and len(finished) == workers:
            simulation.check(np.allclose(own, steps / workers, atol=0.1), f"wrong arithmetic: {what}")
        elif scenario.has_history:
            in_flight = scenario.slack + scenario.options.get("parts", 1) + 2
            simulation.check(common < steps + 0.3, f"work counted twice: {what}")
            simulation.check(common > steps - in_flight * len(scenario.faults), f"lost work: {what}")

    def _main(self):
        self._signals, self._loop = Signals(), None
        signals, console = ThreadSignals(self._signals), HostConsole(self)
        origin = ProcessContext(signals=signals)
        first = Incarnation(
            self._settings, self._number, assemble, self._home.parent, signals, console, origin, self._resume
        )
        self._resume = "latest"
        try:
            code = first.run()
            self.outcome = RuntimeError(console.failure) if code else "finished"
        except (UsageError, IsolatedError) as error:
            self.outcome = error
        finally:
            console.close_log()
        is_asked = signals.is_leaving or signals.is_together
        has_ended = any(line.startswith("finished after") for line in self.lines[-8:])
        self.has_reported_ruin = has_ended and "final weights are not finite" in str(self.outcome)
        if self.has_reported_ruin:
            # The simulation judges whether it may end with such weights.
            self.outcome = "finished"
        if self.outcome == "finished" and not has_ended and self.away_s and (is_asked or self._loop.has_left):
            self.outcome = None
            self.return_later()
            return
        self.weights = self._learner and self._parameters().copy()
        self.joint_with = final.joint_with if (final := final_weights.read(self._home)) else ()
        self.log(f"ends: {self.outcome!r}")

    def _parameters(self):
        return self._learner.parameters((0, self._learner.size))

    def _note_learner(self, loop, _, site, *rest):
        self._learner, self.calm_rounds = site.workload.learner, 0
        self._loop, self._history, self.initial = loop, site.history, self._parameters().copy()

    def _note_begun(self, loop, step):
        self._simulation.check(step >= self.least_start, f"lost work: step {self.least_start} resumes at {step}")
        self.least_start = 0
        self.has_diverged = self.has_had_peers = False
        self.check_weights(self._parameters())

    def _note_start(self, meeting, start, *_):
        before, source = self.work[self.round], self if start.helper is None else self._simulation.hosts[start.helper]
        self.round = start.step if source is self else source.round
        self.work[self.round] = source.work.get(self.round, 0)
        if self.worker is not None and source is not self:
            self.joins += 1
            self._simulation.check_join(0 if self.has_diverged else before, self.work[self.round])
        elif start.kind == "together" and self._history.identity:
            self._simulation.check_resume(start.step, self._history.work)
        self.worker, self.calm_rounds, self.peers = self._number, 0, ()

    def _note_batch(self, loop, batch):
        weights = self.compute(STEPS) * self._parameters() + self.drift
        if self._simulation.scenario.has_known_steps:
            weights[[self._number, len(self._simulation.hosts)]] += KNOWN_STEP
        self._learner.load_parameters((0, self._learner.size), weights)

    def _note_step(self, monitor, _, step, losses, company):
        self.peers, self.calm_rounds = company.live, self.calm_rounds + 1
        self.work[step] = self.work[self.round] + (step - self.round) * (1 + len(self.peers))
        self.round = step
        if losses and step == self._loop._mode.length.last:
            self.replica = step, {name: vector.tobytes() for name, vector in self._learner.state()[0].items()}
        self._simulation.check_round(self)
        self.check_weights(self._parameters())
