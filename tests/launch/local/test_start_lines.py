"""What a launcher says at the start."""

from unittest.mock import Mock

from msgspec.structs import replace

import degan.settings
from launch.local.run import log_start


def test_resuming_a_fine_tune_asks_for_no_other_command(tmp_path):
    log = Mock()
    log_start(log, replace(degan.settings.load("smoke"), init_from="runs/first"), True, tmp_path)
    (line,) = [call.args[0] for call in log.log.call_args_list if "init_from" in call.args[0]]
    assert "--resume" not in line and "--out" not in line
