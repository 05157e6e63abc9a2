"""All images of a site and the patients that its data names, whichever of them an experiment reads.

An experiment's settings may leave out images, hide a label list, or name other patients. The unit of differential
privacy must not depend on that, so it is derived from this second reading (`degan.features.privacy.units`).
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import msgspec

from degan.data.fingerprints import Aliases, Fingerprint
from degan.settings.schema.data import FILE_SETTINGS, Data

# The settings that say which files are samples, and which folders or columns name their patients.
_READING_SETTINGS = {*FILE_SETTINGS, "extra_images", "label_map"}


class Census(NamedTuple):
    """The images and volumes of a folder or an .npz file.

    Attributes:
        origins: a key for each, as in `degan.data.base.Source.origins`.
        namings: for each way in which the data names patients, its `data.group_by` and the patient of each image;
            "" if that is unknown.
        fingerprints: decodes those at the given indices; an unreadable one has no digests.
    """

    origins: Sequence[str]
    namings: Sequence[tuple[str | None, Sequence[str]]]
    fingerprints: Callable[[Sequence[int], Aliases | None], list[Fingerprint]]


def own_settings(data: Data, own_keys: Collection[str]) -> Data:
    """Return `data` as the site reads its files without an invitation.

    Args:
        own_keys: the settings that the site has set itself, such as `data.group_by`.
    """
    defaults = msgspec.structs.asdict(Data(data.name))
    invited = [key for key in _READING_SETTINGS if f"data.{key}" not in own_keys]
    return msgspec.structs.replace(data, **{key: defaults[key] for key in invited})
