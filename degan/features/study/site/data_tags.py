"""The tags by which a site tells a study's organiser whether its data is the same as in other experiments.

A plain digest would let its reader confirm a guess at the data, such as the one unknown label. A tag is an HMAC of the
digest, the study and the seat, under a random key that stays in the site's cache. It can only be compared with the same
seat's tags in the same study. After the loss of the key, comparisons say that they do not know.
"""

import hmac
import json
import secrets
from pathlib import Path

from degan.errors import CacheError, UsageError
from degan.features.study.outgoing import REPORT_KINDS
from degan.outgoing.policy import Outgoing
from degan.storage.runs import provenance
from degan.utils import content_digests
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.cache import locked
from degan.utils.content_digests import DIGITS, ContentDigests
from degan.utils.paths import cache_folder

KEY_BYTES = 32
_LOCK_TIMEOUT_S = 10.0


def of(outgoing: Outgoing, worker: int, home: Path) -> ContentDigests | None:
    """The tags of the data that a worker has recorded in `home`; None if they are unknown, or may not be sent."""
    settings = outgoing.settings
    digests = content_digests.read(home)
    if digests is None or not outgoing.sends(REPORT_KINDS["data"]):
        return None
    try:
        key = _key()
    except OSError, CacheError, UsageError:
        return None
    scope = settings.security.study, provenance.seats_of(settings)[worker]
    return digests.mapped(lambda *field: hmac.digest(key, json.dumps([scope, field]).encode(), "sha256").hex()[:DIGITS])


def _key() -> bytes:
    path = cache_folder("study") / "data-tags.key"
    with locked(path.with_suffix(".lock"), _LOCK_TIMEOUT_S, "creating the key of the data's tags"):
        if not path.exists() or path.stat().st_size != KEY_BYTES:
            write_atomically(path, secrets.token_bytes(KEY_BYTES), mode=PRIVATE)
        return path.read_bytes()
