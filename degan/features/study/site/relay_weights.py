"""Fetches the initial weights of an invitation from the relay, for a site that asks for them."""

import contextlib
import dataclasses
from pathlib import Path

import redis

from degan.errors import UsageError, os_errors
from degan.features.study.invitation import Invitation, weights_sha256
from degan.features.study.organiser.drafts import relay_of
from degan.features.study.relay.relay_queue import RelayQueue, user_of
from degan.settings import Experiment
from degan.settings.credentials import access_of
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log

# The value of `--init-from` that asks for them.
FROM_RELAY = "relay"


def fetch(invited: Invitation, settings: Experiment, runs: Path, log: Log) -> Path:
    """The site's copy beside its run folders, which is fetched once. Raises UsageError."""
    digest = invited.weights_sha256
    path = runs / f"initial-{digest[:16]}.safetensors"
    if path.is_file():
        return path

    access, key = access_of(settings, invited.worker)
    relay = RelayQueue(relay_of(settings), dataclasses.replace(access, user=user_of(invited.site)), key or b"")

    def download(temporary: Path) -> None:
        with open(temporary, "wb") as file:
            file.writelines(relay.file(digest))
        if weights_sha256(str(temporary)) != digest:
            raise UsageError(
                "--init-from relay: the relay lacks the weights of this invitation; ask the organiser to run degan "
                "status, or for the file"
            )

    with contextlib.closing(relay), os_errors(f"cannot write {path}", "choose another --out"):
        runs.mkdir(parents=True, exist_ok=True)
        try:
            write_atomically(path, download)
        except redis.RedisError as error:
            raise UsageError(f"--init-from relay: {relay.explain(error)}") from None
    log.log(f"{path} has the study's initial weights (sha256 {digest}).")
    return path
