"""What a worker sends if the user's script trains."""

from dataclasses import replace

from degan.outgoing.fields import UPDATES
from degan.outgoing.kinds import BY_NAME, describe_networks, describe_update, has_peers, in_modes
from degan.outgoing.policy import MessageKind, OutgoingPolicy, Terms, WithNoise
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import RoundSettings


def _describe_final(settings: Experiment, terms: Terms) -> list[str]:
    return [f"the final model ({terms.networks}) with the names and shapes of its tensors, for the organiser"]


def _sends_updates(settings: Experiment) -> bool:
    return has_peers(settings) and not settings.has_noise and not settings.privacy.has_secure_sum


def sends_buffer_digests(settings: Experiment) -> bool:
    """The digest of a small buffer, such as a site's class counts, would reveal it; sites compare them blindly."""
    is_site = settings.security.study is not None or bool(settings.seats)
    return _sends_updates(settings) and not is_site


class ScriptPolicy(OutgoingPolicy):
    kinds = (
        replace(BY_NAME["decline"], is_sent=in_modes(RoundSettings)),
        replace(BY_NAME["final"], details=_describe_final),
        MessageKind(
            ("initial",),
            "its script's initial weights, or those received from a peer, for the other workers; and whether its "
            "constant buffers equal theirs",
            "a script",
            has_peers,
        ),
        MessageKind(
            (UPDATES,),
            "which EMAs it never updates, and an EMA that only some workers update; checksums of its weights after its "
            "first passes, to notice equal seeds; outside a study also of its constant buffers outside `keep_local`",
            "a script; not with noise or a secure sum",
            _sends_updates,
            WithNoise.WITHHELD,
        ),
    )

    def adjust(self, settings: Experiment, terms: Terms) -> Terms:
        networks = describe_networks(
            settings, ["the script's networks and their EMAs, without other frozen parameters"]
        )
        return terms._replace(networks=networks, update=describe_update(settings, networks))
