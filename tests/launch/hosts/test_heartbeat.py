"""The launcher sees the heartbeat of a worker on a host, without comparing their clocks."""

import os

from degan.utils.pid_files import hold
from launch.local.silence import Silences
from tests.launch.hosts.test_host_fleet import Near, followed


def test_a_worker_is_silent_since_its_last_beat_unless_its_host_is_away(tmp_path):
    fleet, clock_s = followed(tmp_path, Near("a", "a")), [0.0]
    (worker,), silences = fleet.workers, Silences(lambda: clock_s[0])
    (file := tmp_path / "there/a/run/w0/events.jsonl").touch()

    def silence_s(beat_s):
        os.utime(file, (0, beat_s))
        clock_s[0] += 10
        fleet.copy.poll(worker.place)
        worker.note(worker.place.states[0])
        return silences.of(worker)

    with hold(tmp_path / "there/a/w0.session"):
        assert [silence_s(beat_s) for beat_s in (5, 6, 6, 6, 7)] == [0, 0, 10, 20, 0]
        worker.place.problem = "the connection is broken"
        assert silence_s(7) == 0
