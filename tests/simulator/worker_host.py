"""A host that runs a whole worker of degan, with a tiny GAN and a real run folder."""

import importlib
import io
import pkgutil
import shutil
from functools import partial

import degan.core
import degan.settings
from degan.assemble import assemble
from degan.core.runtime.meeting import Meeting
from degan.core.worker.console import Console
from degan.core.worker.incarnation import Incarnation
from degan.core.worker.isolation import IsolatedError
from degan.core.worker.loop import Loop
from degan.core.worker.monitor import Monitor
from degan.core.worker.process.origin import ProcessContext
from degan.core.worker.process.signals import Signals, ThreadSignals
from degan.errors import UsageError
from degan.storage.runs import final_weights
from tests.simulator.host import Host
from tests.simulator.network import SimulatedBus
from tests.simulator.scenario import LEASE_S, TIMEOUT_S
from tests.simulator.scheduler import current

# A module that is imported during a run would keep the real clock.
for module in pkgutil.walk_packages(degan.core.__path__, "degan.core."):
    importlib.import_module(module.name)

STEPS = 4
EXPERIMENT = {
    "name": "run",
    "device": "cpu",
    "connect_timeout_s": TIMEOUT_S,
    "data": {"name": "gaussian-ring", "split": {"kind": "iid"}, "batch_size": 4},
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
        run = RUN | {"steps": simulation.last_round}
        self._settings = degan.settings.build(
            EXPERIMENT | {"peers": urls, "mode": scenario.options, "bus": bus, "run": run}
        )
        self._number, self._home = worker, simulation.folder / f"w{worker}"
        self._learner = None
        # The work in this worker's model, after each of its steps.
        self.work = {0: 0}

    @staticmethod
    def install(simulation, patch):
        def after(owner, name, note):
            method = getattr(owner, name)

            def noted(self, *arguments):
                result = method(self, *arguments)
                note(
                    next(host for host in simulation.hosts if host.process is current().process),
                    self,
                    result,
                    *arguments,
                )
                return result

            patch.setattr(owner, name, noted)

        patch.setattr("degan.core.runtime.connect.RedisBus", partial(SimulatedBus, simulation.network))
        # A killed greenlet releases no lock on a file.
        patch.setattr("degan.core.worker.home.lock", lambda *_: io.StringIO())
        patch.setattr("os.fsync", lambda file: None)
        for name in (
            "progress.WorkerProgress.start",
            "monitor.Monitor.evaluate",
            "monitor.Monitor.draw",
            "process.cores.Cores.share",
        ):
            patch.setattr(f"degan.core.worker.{name}", lambda *_, **__: None)
        after(Meeting, "meet", WorkerHost._note_start)
        after(Loop, "__init__", WorkerHost._note_learner)
        after(Loop, "_next_batch", WorkerHost._note_batch)
        after(Monitor, "note_step", WorkerHost._note_step)

    def wipe(self):
        shutil.rmtree(self._home, ignore_errors=True)

    def _main(self):
        signals, console = ThreadSignals(Signals()), HostConsole(self)
        origin = ProcessContext(signals=signals)
        first = Incarnation(
            self._settings, self._number, assemble, self._home.parent, signals, console, origin, "latest"
        )
        try:
            code = first.run()
            self.outcome = RuntimeError(console.failure) if code else "finished"
        except (UsageError, IsolatedError) as error:
            self.outcome = error
        finally:
            console.close_log()
        self.weights = self._learner and self._parameters().copy()
        self.joint_with = final.joint_with if (final := final_weights.read(self._home)) else ()
        self.log(f"ends: {self.outcome!r}")

    def _parameters(self):
        return self._learner.parameters((0, self._learner.size))

    def _note_learner(self, loop, _, site, *rest):
        self._learner, self.calm_rounds = site.workload.learner, 0

    def _note_start(self, meeting, start, *_):
        before, source = self.work[self.round], self if start.helper is None else self._simulation.hosts[start.helper]
        self.round = start.step if source is self else source.round
        self.work[self.round] = source.work.get(self.round, 0)
        if self.worker is not None and source is not self:
            self.joins += 1
            self._simulation.check_join(before, self.work[self.round])
        self.worker, self.calm_rounds, self.peers = self._number, 0, ()

    def _note_batch(self, loop, batch):
        if (factor := self.compute(STEPS)) > 1:
            self._learner.load_parameters((0, self._learner.size), factor * self._parameters())

    def _note_step(self, monitor, _, step, losses, company):
        self.peers, self.calm_rounds = company.live, self.calm_rounds + 1
        self.work[step] = self.work[self.round] + (step - self.round) * (1 + len(self.peers))
        self.round = step
        self.check_weights(self._parameters())
