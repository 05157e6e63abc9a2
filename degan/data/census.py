"""All images of a site and the patients that its data names, whichever of them an experiment reads.

An experiment's settings may leave out images, hide a label list, or name other patients. The unit of differential
privacy must not depend on that, so it is derived from this second reading (`degan.research.privacy.units`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from degan.data.fingerprints import Fingerprint


class Census(NamedTuple):
    """The images and volumes of a folder or an .npz file.

    Attributes:
        origins: a key for each, as in `degan.data.base.Source.origins`.
        namings: for each way in which the data names patients, the patient of each; "" if it is unknown.
        fingerprints: decodes those at the given indices; an unreadable one has no digests. The flag asks for
            `Fingerprint.released` of other containers too.
    """

    origins: Sequence[str]
    namings: Sequence[Sequence[str]]
    fingerprints: Callable[[Sequence[int], bool], list[Fingerprint]]
