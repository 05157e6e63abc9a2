"""The results that the relay of a study of degan 0.2.0 has saved. They have no provenance.

A finish mark has only the fingerprint of the settings. If that matches, the mark and its slot's records belong to the
slot's seat, but have no vote on the weights.
"""

import dataclasses

import msgspec

import degan.settings
from degan.settings import Experiment
from degan.storage.runs import provenance
from peers.bus.redis.observer import NodeStatus


def upgraded(settings: Experiment, slot: int, status: NodeStatus) -> NodeStatus:
    """The records of a slot, with the provenance that its finish mark implies."""
    fingerprint, incarnation = status.mark[: provenance.FINGERPRINT_BYTES], status.mark[provenance.FINGERPRINT_BYTES :]
    if not incarnation or b"\n" in incarnation:
        return status
    agreed = degan.settings.between_workers(settings), degan.settings.agreed(settings)
    if fingerprint not in map(provenance.fingerprint_of, agreed):
        return status

    origin = provenance.of(settings, slot)
    mark = provenance.encode_mark(settings, incarnation.decode(errors="replace"), origin)
    implied = {"provenance": msgspec.to_builtins(origin)}
    report = implied | status.report if status.report else {}
    news = implied | status.news if status.news else {}
    return dataclasses.replace(status, mark=mark, report=report, news=news)
