"""What a worker of the mode `one_shot` sends."""

from dataclasses import replace

from degan.outgoing.kinds import BY_NAME, always
from degan.outgoing.policy import MessageKind, OutgoingPolicy, Terms
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import OneShot


def _sends_student(settings: Experiment) -> bool:
    """Without `own_data`, all sites distil the same student from the same teachers."""
    is_common = not settings.mode_as(OneShot).student.own_data
    return is_common and settings.security.study is not None and settings.bus.keep_result_h > 0


def _describe_bundle(settings: Experiment, terms: Terms) -> list[str]:
    generator = ["a generator that it has trained on its data"] if settings.mode_as(OneShot).has_generators else []
    return [f"once, {terms.update}", *generator]


class OneShotPolicy(OutgoingPolicy):
    kinds = (
        replace(BY_NAME["bundle"], details=_describe_bundle),
        replace(BY_NAME["histogram"], is_sent=lambda settings: settings.mode_as(OneShot).share_histograms),
        replace(
            BY_NAME["final"],
            is_sent=_sends_student,
            details=lambda settings, terms: ["the student, if it trains one, for the organiser"],
        ),
        MessageKind(
            ("pictures",),
            "images that it has synthesised from the classifiers, with their labels and losses",
            "one shot with `cooperate`",
            lambda settings: settings.mode_as(OneShot).cooperate,
        ),
        MessageKind(
            ("summary",),
            "which classes it has, the mean and standard deviation of each colour channel, and its classifier's "
            "accuracy",
            "one shot",
            always,
        ),
    )
