"""The part of `degan.assemble` that decides what may leave a worker.

It is a module of its own because the launcher and the pages need it too, and must not reach torch.
"""

from collections.abc import Iterator

from degan.outgoing import kinds as outgoing_kinds
from degan.outgoing.policy import MessageKind, Outgoing, OutgoingPolicy, in_order
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.one_shot import OneShot


def outgoing_of(settings: Experiment) -> Outgoing:
    """What a worker with these settings may send."""
    return outgoing_kinds.combine(settings, list(_outgoing_policies(settings)))


def message_kinds() -> dict[str, MessageKind]:
    """Every kind that any run or command may send, by each of its names: the table for auditors."""
    kinds = in_order(outgoing_kinds.declared(list(_outgoing_policies(None))))
    return {name: kind for kind in kinds for name in kind.names}


def _outgoing_policies(settings: Experiment | None) -> Iterator[OutgoingPolicy]:
    """The policies of a run; all of them for None, so that the table cannot lack one."""
    if settings is None or isinstance(settings.mode, Cellular):
        from degan.features.cellular.outgoing import CellularPolicy

        yield CellularPolicy()
    if settings is None or isinstance(settings.mode, OneShot):
        from degan.features.one_shot.outgoing import OneShotPolicy

        yield OneShotPolicy()
    if settings is None or settings.run.cross_test:
        from degan.features.verdict.outgoing import CrossTestPolicy

        yield CrossTestPolicy()
    if settings is None or settings.is_script:
        from degan.features.script.outgoing import ScriptPolicy

        yield ScriptPolicy()
    if settings is None or (settings.security.study is not None and outgoing_kinds.has_peers(settings)):
        from degan.features.study.outgoing import StudyPolicy

        yield StudyPolicy()
    if settings is None or settings.only_tests:
        from degan.features.study.outgoing import EvaluationPolicy

        yield EvaluationPolicy()
    if settings is None or settings.privacy.has_secure_sum:
        from degan.features.secure_sum.outgoing import SecureSumPolicy

        yield SecureSumPolicy()
    if settings is None or settings.has_noise:
        from degan.features.privacy.outgoing import NoisePolicy

        yield NoisePolicy()
