"""`--hosts` replaces a node's port only if it gives one."""

import degan.settings
from launch.hosts.nodes import nodes_of


def test_the_colons_of_an_ipv6_address_are_no_port():
    peers = [f"redis://node{number}:{7000 + number}" for number in range(3)]
    experiment = degan.settings.changed(degan.settings.load("smoke"), peers=peers)
    nodes = nodes_of(experiment, ["[2001:db8::1]", "[2001:db8::2]:8000", "c"])
    assert [node.place for node in nodes] == [("2001:db8::1", 7000), ("2001:db8::2", 8000), ("c", 7002)]
