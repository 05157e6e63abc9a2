"""`degan dashboard`: the server of `launch.dashboard`, which also follows the queues of studies."""

from collections.abc import Sequence
from pathlib import Path

from degan.features.study.organiser.study_follower import StudyFollower
from degan.features.study.status.study_run import StudyRun, run_of
from degan.utils.logs import Log
from launch.dashboard import server
from launch.dashboard.follower import Follower


def serve(roots: list[str], bind: str, port: int, log: Log, nodes: Sequence[str] = ()) -> int:
    """See `launch.dashboard.server.serve`."""
    return server.serve(roots, bind, port, log, nodes, _follow)


def _follow(file: str, home: Path) -> Follower:
    if isinstance(run_of(file), StudyRun):
        return StudyFollower(file, home)
    return Follower(file, home)
