"""Which of the user's files go to other machines."""

from degan.settings.schema.base import Private, Rate, Settings


class Project(Settings, frozen=True):
    """The files [uploaded](own-code.md#your-projects-files) with `--script` or `--code` to other machines."""

    include: Private[tuple[str, ...]] = ()
    """More files or folders, of any type, as paths or patterns in the project: `vocab.json`, `prompts/*.txt`."""
    exclude: Private[tuple[str, ...]] = ()
    """Files or folders that are never uploaded, as paths, names or patterns: `logs`, `conf/local/*`."""
    max_mb: Private[Rate] = 10.0
    """The limit on their total size, in megabytes."""
