"""What a worker sends for `run.cross_test`."""

from degan.outgoing.kinds import always
from degan.outgoing.policy import MessageKind, OutgoingPolicy, WithNoise


class CrossTestPolicy(OutgoingPolicy):
    kinds = (
        MessageKind(
            ("lone_model",),
            "the model that it has trained on its own data alone, for the other sites to test",
            "`run.cross_test`, unless `run.share_lone_model: false`",
            lambda settings: settings.run.share_lone_model,
            kept="this site's lone model",
        ),
        MessageKind(
            ("lone_state",),
            "whether it is still training its lone model, and whether it shares it",
            "`run.cross_test`",
            always,
            WithNoise.PUBLIC,
        ),
    )
