"""The units of differential privacy in a site's training set: the groups of images that share one weight.

Two training images are in one unit if a chain of these relations joins them:

* they are slices of one volume, or `data.group_by` gives them one patient;
* the site's data names one patient for them, read with the site's own settings alone (`degan.data.census`);
* they are copies: their decoded pixels are the same (`degan.data.fingerprints`).

So no setting of a study's organiser can make a unit smaller. A blank image identifies nobody, so it counts only for a
patient who has no other image.
"""

from collections.abc import Hashable, Sequence
from typing import NamedTuple

import numpy as np
import xxhash
from scipy.sparse import coo_matrix
from scipy.sparse.csgraph import connected_components

from degan.data import npz, npz_census
from degan.data.base import Source
from degan.data.census import Census
from degan.data.data_set import root_of
from degan.data.fingerprints import Aliases, Fingerprint, digest_of_name
from degan.data.folder import census as folder_census
from degan.data.history import History
from degan.datasets import dataset
from degan.errors import DataError
from degan.features.medical.formats import FORMATS
from degan.features.privacy.privacy_record import UnitCounts
from degan.settings.schema.data import NONE, Data


class Images(NamedTuple):
    """The digests of a dataset, uint64 (digests, 1), with the image and the unit of each, integers (digests,)."""

    digests: np.ndarray
    images: np.ndarray
    units: np.ndarray


class Units(NamedTuple):
    """The units of a training set.

    Attributes:
        of_sample: int (samples,), equal within a unit.
        images: for the ledger, all images of these units' patients, also those that the run does not train on.
    """

    of_sample: np.ndarray
    images: Images
    counts: UnitCounts


class Lookup(NamedTuple):
    """The digests of accounts that may know an image only by one of its `aliases`."""

    digests: set[int]
    aliases: Aliases


def find(data: Data, own: Data, source: Source, history: History | None, lookup: Lookup | None) -> Units:
    """Determine the units of a training set. Raises DataError: an image is unreadable, or the layout unclear.

    Args:
        own: `data` without the settings of an invitation.
    """
    census, item_of = _census(data, own, source)
    size = len(census.origins)
    groups = range(len(source)) if source.groups is None else source.groups.tolist()
    names = [
        (item, (way, name))
        for way, (_, naming) in enumerate(census.namings)
        for item, name in enumerate(naming)
        if name
    ]
    trained = set(item_of.tolist())
    # Without any names, the groups are files or copies, which are joined below.
    is_grouped = bool(names) or source.people is not None or data.group_by not in (None, NONE)
    patient_of = _components(size, [*names, *(zip(item_of.tolist(), groups, strict=True) if is_grouped else ())])

    items = np.flatnonzero(np.isin(patient_of, patient_of[item_of])).tolist()
    found = dict(zip(items, census.fingerprints(items, lookup.aliases if lookup else None), strict=True))
    if unreadable := [item for item in sorted(trained) if not (found[item].pixels or found[item].blank)]:
        raise DataError(f"data.root: {census.origins[unreadable[0]]} cannot be decoded; replace or remove it")
    has_pixels = {patient_of[item] for item in trained if found[item].pixels}
    digests = {
        item: one.pixels or (set() if patient_of[item] in has_pixels else one.blank) for item, one in found.items()
    }

    copies = [(item, digest) for item in trained for digest in digests[item]]
    unit_of = _components(size, [*((item, ("patient", one)) for item, one in enumerate(patient_of.tolist())), *copies])

    # An invitation's groups may join units, but only the site can say that they are patients.
    named = [item for item, (way, _) in names if census.namings[way][0] == own.group_by]
    is_own_grouping = data.group_by == own.group_by
    has_all_names = source.people is not None and is_own_grouping
    is_patient = has_all_names or not trained.isdisjoint(named)
    counts = UnitCounts(
        is_patient=is_patient,
        units=len(np.unique(unit_of[item_of])),
        images=len(source),
        unnamed=0 if has_all_names else int((~np.isin(item_of, named)).sum()),
        joined=len(np.unique(patient_of[item_of])) - len(np.unique(unit_of[item_of])),
        invited_by="" if is_patient or is_own_grouping or data.group_by == NONE else data.group_by or "",
    )

    wanted = lookup.digests if lookup else set()
    known = {item: own | (found[item].names & wanted) for item, own in digests.items() if own}
    # These identify a file also if another decoder gives other pixels.
    for item, digest in _content_digests(history, item_of):
        if item in known:
            known[item].add(digest)
    rows = np.array([(digest, item, int(unit_of[item])) for item, own in known.items() for digest in own], np.uint64)
    return Units(unit_of[item_of], Images(rows[:, :1], rows[:, 1], rows[:, 2]), counts)


def _census(data: Data, own: Data, source: Source) -> tuple[Census, np.ndarray]:
    """Return the census, and the index in it of each training sample."""
    if source.origins is None:
        return _built_in_census(dataset(data).read("train")), np.arange(len(source))
    root = root_of(data, "images")
    archive = npz.find(root)
    group_bys = list({data.group_by, own.group_by})
    census = (
        folder_census.census(root, FORMATS, data, own) if archive is None else npz_census.census(archive, group_bys)
    )
    index = {origin: number for number, origin in enumerate(census.origins)}
    if missing := next((origin for origin in source.origins if origin not in index), None):
        raise DataError(f"data.root: {missing} has been removed since the start; start again")
    return census, np.array([index[origin] for origin in source.origins])


def _built_in_census(source: Source) -> Census:
    def fingerprint(index: int, aliases: Aliases | None) -> Fingerprint:
        image = source.take([index]).numpy()
        found = Fingerprint()
        found.add(((image + 1) * 127.5).round().astype(np.uint8).transpose(0, 2, 3, 1), aliases)
        # A built-in image has no file, so this stands for the digest of its content.
        (found.pixels or found.blank).add(xxhash.xxh3_64_intdigest(image.tobytes()))
        return found

    origins = [f"sample {index}" for index in range(len(source))]
    return Census(origins, [], lambda indices, aliases: [fingerprint(one, aliases) for one in indices])


def _content_digests(history: History | None, item_of: np.ndarray) -> list[tuple[int, int]]:
    """Return each training sample's index in the census with the digests of its content in the history."""
    if history is None:
        return []
    contents = zip(item_of.tolist(), history.training_contents(len(item_of)), strict=True)
    return [(item, digest_of_name(name)) for item, one in contents for name in (one, history.pixels.get(one, one))]


def _components(size: int, keys: Sequence[tuple[int, Hashable]]) -> np.ndarray:
    """Number the items from 0 to `size`, so that those which share a key get one number; int (size,)."""
    first: dict[Hashable, int] = {}
    edges = np.array([(item, first.setdefault(key, item)) for item, key in keys], np.int64).reshape(-1, 2)
    graph = coo_matrix((np.ones(len(edges), bool), edges.T), shape=(size, size))
    return np.asarray(connected_components(graph, directed=False)[1])
