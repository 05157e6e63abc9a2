"""A site publishes its student for the organiser. A late site trains a student from the bundles."""

from degan.core.job.hand_over import HandOver
from degan.features.one_shot import student
from degan.storage.artifacts.rebuilding import load_student
from degan.storage.runs.provenance import RESULT
from degan.training.optim.names import CLASSIFIER
from peers.bus.interface import Bus


class StudentHandOver(HandOver):
    def _publish_site_model(self, bus: Bus) -> None:
        # The finish mark was written with the bundle.
        workload = self._workload
        network = load_student(self._settings, self._home, workload.learner.sample_shape, len(workload.classes))
        if network is not None and student.is_finished(self._settings, self._home):
            learner = self._new_learner()
            learner.modules[CLASSIFIER].load_state_dict(network.state_dict())
            self._publish(bus, learner, {}, RESULT)
