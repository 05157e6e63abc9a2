"""The processes of a script's `DataLoader`."""

import subprocess
import sys

import pytest

from launch.processes import environment_for_degan
from tests.degan.features.script.test_workers import sites  # noqa: F401

pytestmark = pytest.mark.slow

SCRIPT = """\
import os, signal
import torch
import degan

class Interrupted(torch.utils.data.Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        os.kill(os.getpid(), signal.SIGINT)
        return torch.ones(2)

if __name__ == "__main__":
    model = torch.nn.Linear(2, 1)
    optimiser = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(Interrupted(), 2, num_workers=1, multiprocessing_context={method!r})
    for _ in degan.rounds(model, samples=4, rounds=2, keep=[optimiser]):
        for batch in loader:
            optimiser.zero_grad()
            model(batch).square().mean().backward()
            optimiser.step()
"""


@pytest.mark.costly
@pytest.mark.parametrize("method", [None, "fork"], ids=["default", "fork"])
def test_a_loader_outlives_the_ctrl_c_that_its_whole_process_group_gets(sites, method):  # noqa: F811
    run = sites(1)
    run.script.write_text(SCRIPT.format(method=method))
    assert run.train() == [0], run.started[0].text


@pytest.mark.costly
@pytest.mark.parametrize(
    "mistake",
    [('__name__ == "__main__"', "True"), ("num_workers=1", "num_workers=1, collate_fn=lambda samples: samples[0]")],
    ids=["no guard", "a lambda"],
)
def test_a_script_that_only_forks_can_run_is_told_both_fixes(sites, mistake):  # noqa: F811
    run = sites(1)
    run.script.write_text(SCRIPT.format(method=None).replace(*mistake))
    assert run.train() == [2]
    text = run.started[0].text
    (line,) = [line for line in text.splitlines() if "degan.worker:" in line]
    assert '`if __name__ == "__main__":`' in line and 'set_start_method("fork")' in line
    assert "rank 0" not in text


@pytest.mark.costly
def test_a_plain_script_that_trains_in_a_child_process_keeps_its_ctrl_c(tmp_path):
    (tmp_path / "train.py").write_text("""\
import multiprocessing, signal, sys

def train():
    import degan.features.script.run
    sys.exit(signal.getsignal(signal.SIGINT) is not signal.default_int_handler)

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    child = multiprocessing.get_context("forkserver").Process(target=train)
    child.start()
    child.join()
    sys.exit(child.exitcode)
""")
    assert subprocess.run([sys.executable, tmp_path / "train.py"], env=environment_for_degan()).returncode == 0
