"""What a worker sends if the user's script trains."""

from __future__ import annotations

from dataclasses import replace

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import RoundSettings
from degan.storage.runs.outgoing import MessageKind, OutgoingPolicy, Terms
from degan.storage.runs.outgoing_kinds import BY_NAME, describe_networks, describe_update, has_peers, in_modes


def _describe_final(settings: Experiment, terms: Terms) -> list[str]:
    return [f"the final model ({terms.networks}) with the names and shapes of its tensors, for the organiser"]


class ScriptPolicy(OutgoingPolicy):
    kinds = (
        replace(BY_NAME["decline"], is_sent=in_modes(RoundSettings)),
        replace(BY_NAME["final"], details=_describe_final),
        MessageKind(
            ("initial",),
            "its script's initial weights, or those received from a peer, for the other workers",
            "a script",
            has_peers,
        ),
    )

    def adjust(self, settings: Experiment, terms: Terms) -> Terms:
        networks = describe_networks(
            settings, ["the script's networks and their EMAs, without other frozen parameters"]
        )
        return terms._replace(networks=networks, update=describe_update(settings, networks))
