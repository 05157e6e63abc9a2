"""Where `launch new` writes `mode.route: all_reduce`."""

from __future__ import annotations

import pytest

import config
from degan.settings.loading import FILE
from launch.__main__ import main
from launch.new import experiment_text
from launch.new_route import route_settings

LARGE = 10**8


def hosts(count: int) -> list[str]:
    return [f"redis://host{number}:6379" for number in range(count)]


def is_chosen(mode: str, peers: int | list[str], values: int, **settings: object) -> bool:
    text = experiment_text("one", "digits", None, mode, peers, {"mode": settings})
    return route_settings(config.parse(text), values) == {"route": "all_reduce"}


@pytest.mark.parametrize(
    ("mode", "settings", "workers", "least_values"),
    [
        # Of n - 1 copies, 2 (n - 1) / n are left. By default partial exchange sends a quarter, in two bytes a value.
        ("partial_exchange", {}, 3, 3_000_000),
        ("partial_exchange", {}, 8, 380_953),
        ("partial_exchange", {"parts": 1, "codec": "raw"}, 8, 47_620),
        ("federated", {"fraction": 1.0}, 4, 166_667),
        ("diloco", {}, 16, 19_048),
    ],
)
def test_the_route_is_chosen_from_a_saved_megabyte_a_round(mode, settings, workers, least_values):
    assert is_chosen(mode, hosts(workers), least_values + 1, **settings)
    assert not is_chosen(mode, hosts(workers), least_values - 1, **settings)


@pytest.mark.parametrize(("peers", "values"), [(16, LARGE), (hosts(1), LARGE), (hosts(2), LARGE), (hosts(16), 0)])
def test_one_machine_two_hosts_and_an_unknown_size_keep_the_default(peers, values):
    assert not is_chosen("diloco", peers, values)


@pytest.mark.parametrize("mode", ["federated", "gossip", "local", "multi_discriminator", "scaffold"])
def test_a_mode_that_cannot_take_the_route_as_it_is_keeps_its_own(mode):
    assert not is_chosen(mode, hosts(8), LARGE)


def test_a_secure_sum_keeps_its_leader():
    plain = config.parse(experiment_text("one", "digits", None, "federated", hosts(8), {"mode": {"fraction": 1.0}}))
    assert route_settings(plain, LARGE) and not route_settings(plain | {"privacy": {"secure_sum": True}}, LARGE)


@pytest.mark.parametrize(
    ("words", "is_written"),
    [
        (["--hosts", "a,b,c,d"], True),
        (["--hosts", "a,b,c,d", "--mode", "DiLoCo"], True),
        (["--workers", "4"], False),
        (["--hosts", "a,b,c,d", "--classify", "--epsilon", "3"], False),
    ],
)
def test_the_file_has_the_route_with_a_comment(words, is_written, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("launch.new._estimate_run_length", lambda *words: ({"steps": 7}, LARGE))
    assert main(["new", *words]) == 0
    assert config.load(FILE).mode.traits.all_reduces == is_written
    written = [line for line in (tmp_path / FILE).read_text().splitlines() if line.startswith("  route:")]
    assert len(written) == is_written and all("docs/all_reduce.md" in line for line in written)


@pytest.mark.slow
def test_the_size_of_the_model_comes_from_its_timing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["new", "--mode", "diloco", "--hosts", "a,b,c,d,e,f,g,h"]) == 0
    assert config.load(FILE).mode.traits.all_reduces
