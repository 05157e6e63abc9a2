"""Finds the workers that have joined a run by hand. Their folders are elsewhere, so only the nodes know them."""

import contextlib
from typing import Any

from degan.errors import UsageError
from degan.settings import Experiment
from degan.settings.credentials import access_of, first_with_secrets
from peers.bus.parallel import ask_all
from peers.bus.redis.observer import NodeStatus, RunObserver
from peers.bus.redis.visitor import Visitor
from peers.bus.traffic import LISTING_FIELD
from peers.errors import PeersError
from peers.membership.directory import Directory, Listing, Newcomer
from peers.types import decode_record


def statuses(settings: Experiment) -> dict[int, NodeStatus]:
    """Of the newcomers that a live worker knows, by number; empty if this machine cannot ask the nodes."""
    if isinstance(settings.peers, int) or not settings.bus.max_workers:
        return {}
    with contextlib.suppress(UsageError, PeersError):
        login = access_of(settings, first_with_secrets(settings, range(settings.places)))
        with contextlib.closing(Visitor(settings.name, *login)) as visitor:
            known = ask_all(lambda url: _known_at(visitor, url), dict.fromkeys(settings.peers))
        directory = Directory(settings.peers, settings.max_workers, [one for some in known for one in some])
        urls = {number: directory.url(number) for number in sorted(directory.newcomers)}
        with contextlib.closing(RunObserver(settings.name, urls, *login)) as observer:
            return dict(zip(urls, observer.look(), strict=True))
    return {}


def _known_at(visitor: Visitor, url: str) -> list[Newcomer]:
    with contextlib.suppress(PeersError):
        listings = [decode_record(value, Listing) for _, value in visitor.members(url, LISTING_FIELD)]
        return [one for listing in listings if listing for one in listing.newcomers]
    return []


def records(settings: Experiment) -> list[dict[str, Any]]:
    """The `worker`, `state` and `stats` of each, for the table of a run folder."""
    return [
        {
            "worker": number,
            "state": "unreachable"
            if status.why
            else "training"
            if status.lease
            else "finished"
            if status.mark
            else "stopped",
            "stats": stats if isinstance(stats := status.news.get("stats"), dict) else {},
        }
        for number, status in statuses(settings).items()
    ]
