"""Workers that are started by hand, of which only one has the model of `init_from`."""

import pytest
import torch
from safetensors.torch import load_file

from degan.storage.runs.initial_weights import COPY
from tests.simulator.test_host_lists import END_S, ByHand


def trained_elsewhere(run):
    (earlier,) = run.machines(1)
    run.start([earlier], 2)
    run.end([earlier])
    return earlier


def began_with(host, earlier):
    copy, source = load_file(host.home / COPY), earlier.newest.model
    return copy.keys() == source.keys() and all(torch.equal(copy[name], source[name]) for name in source)


@pytest.mark.parametrize("holder", [0, 1])
def test_one_holder_suffices_also_for_a_host_that_replaces_another(tmp_path, holder):
    def story(run):
        earlier, hosts = trained_elsewhere(run), run.machines(2)
        missing = "--set", "init_from=/on/another/host"
        hosts[1 - holder].start(hosts, 2, *missing)
        hosts[holder].start(hosts, 2, "--set", f"init_from={earlier.run}")
        run.end(hosts)
        assert all(began_with(host, earlier) for host in hosts)

        # Only the copy of the worker that has received it is left.
        (hosts[holder],) = run.machines(1)
        run.start(hosts, 6, "--resume", "latest", *missing)
        run.end(hosts)
        assert began_with(hosts[holder], earlier) and hosts[holder].steps[0] > 2

    ByHand(story).run(tmp_path)


def test_without_a_holder_no_worker_trains(tmp_path):
    def story(run):
        hosts = run.machines(2)
        run.start(hosts, 2, "--set", "init_from=/nowhere", "--set", "connect_timeout_s=20")
        run._await(lambda: not any(host.is_running for host in hosts), END_S, "no end")
        assert all(host.outcome == 2 and not host.steps and host.has_said("init_from: ") for host in hosts)

    ByHand(story).run(tmp_path)
