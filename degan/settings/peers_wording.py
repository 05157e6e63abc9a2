"""Adapts the error messages of `peers`: degan's setting names replace its argument names, and sites get other fixes."""

import contextlib
import os
from collections.abc import Iterator

from degan.utils.command_names import INVITED
from peers import wording

TERMS = {
    "urls": "`peers`",
    "run": "`name`",
    "timeout_s": "connect_timeout_s",
    "stall_timeout_s": "bus.stall_timeout_s",
    "finish_timeout_s": "bus.finish_timeout_s",
    "begin_with": "bus.begin_with",
    "max_workers": "bus.max_workers",
    "min_peers": "bus.min_peers",
    "slack": "mode.slack",
    "codec": "mode.codec",
    "replay_bytes": "bus.replay_bytes",
    "access": "security.folder",
    "secret": "file of security.secret",
    "take_over": "--takeover",
    "resume": "--resume",
    "run_key": "run.key",
    "own_users": "degan secure makes users that write under their own keys only",
    "new_files": "degan secure writes the files of security.folder",
    "start_with_tls": "start it with the redis.conf of degan secure",
}
_ASK = "ask the study's organiser for"
# By error code. A site's user has only an invitation, and controls neither the settings nor a Redis server.
SITE_FIXES = {
    "wrong_password": f"this invitation is withdrawn or replaced; {_ASK} a new one",
    "other_ca": f"this invitation is not for the study that the relay serves, or this clock is wrong; {_ASK} a new one",
    "certificate_expired": f"this invitation has expired; {_ASK} a new one",
    "duplicate": "an invitation serves one machine at a time, so stop that one first",
    "refused": "ask the study's organiser whether the relay is running",
    **dict.fromkeys(
        ("unknown_host", "no_route", "timeout"),
        "if this network needs a proxy, set HTTPS_PROXY; else ask whether a firewall blocks that address",
    ),
    **dict.fromkeys(("full", "maxmemory"), f"{_ASK} a relay with more --memory"),
    **dict.fromkeys(
        ("mode", "version", "clients", "policy", "writing", "save_failed"),
        "the relay is at fault, so send this message to the study's organiser",
    ),
}
# `degan join` always resumes, and has no option for it.
SITE_TERMS = TERMS | {"resume": "`degan join`"}
# The Redis of a study's organiser is its relay.
ORGANISER_FIXES = {"refused": "start the relay there with `degan relay`, or correct peers.relay"}


@contextlib.contextmanager
def degan_wording(is_site: bool = False, is_leader: bool = False) -> Iterator[None]:
    """A context in which the messages of `peers` use degan's terms, and the fixes for the user's role."""
    is_site = is_site or INVITED in os.environ
    fixes = SITE_FIXES if is_site else ORGANISER_FIXES if is_leader else {}
    with wording.using(wording.Wording(SITE_TERMS if is_site else TERMS, fixes)):
        yield
