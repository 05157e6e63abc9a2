"""Gossip against its oracles: the mean, the plain average, the published recurrence, equal runs, noise, deaths."""

import threading

import numpy as np
import pytest

import degan.settings
from degan.core.runtime.graph.channel import Channel
from degan.errors import UsageError
from degan.settings.graph import graph_of
from degan.worker import prepare
from tests.support.classifiers import new_classifier, stream
from tests.support.fleets import close, in_threads
from tests.support.gossips import STILL, Fleet, settings_of
from tests.support.leaves import leaves, plain

RING, STAR = {"kind": "ring"}, {"kind": "star"}
SEEDED = {"std": 0.5, "seed": 3}


# --- averages ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("codec", ["raw", "float16", "bfloat16", "int8"])
@pytest.mark.parametrize("graph", [RING, STAR, {"kind": "regular", "degree": 3, "dynamic": True}], ids=str)
def test_the_mean_of_all_workers_stays_where_it_is(graph, codec):
    fleet = Fleet(settings_of(6, optimiser=STILL, graph=graph, codec=codec))
    found = fleet.run(5)
    assert np.allclose(found.mean(axis=0), fleet.first.mean(axis=0), atol=2e-6)
    assert found.std(axis=0).mean() < 0.5 * fleet.first.std(axis=0).mean(), "the workers come closer together"


def test_a_round_on_the_complete_graph_is_the_plain_average_of_all_trained_weights():
    """With plain descent this is synchronous data parallel training."""
    settings = settings_of(4, optimiser={"algorithm": "sgd", "lr": 0.1}, graph={"kind": "complete"})
    fleet = Fleet(settings)
    alone = []
    for worker, first in enumerate(fleet.first):
        learner, whole = new_classifier(settings), (0, fleet.first.shape[1])
        learner.load_parameters(whole, first.copy())
        learner.apply(whole, learner.gradients(whole, stream(worker)())[0])
        alone.append(learner.parameters(whole).copy())
    found = fleet.run(1)
    assert (found == found[0]).all(), "all workers hold the same bits"
    assert np.allclose(found[0], np.mean(alone, axis=0), atol=1e-6)
    assert not np.allclose(found[0], fleet.first.mean(axis=0), atol=1e-3), "the local step counts"


@pytest.mark.slow
@pytest.mark.parametrize("graph", [RING, STAR, {"kind": "exponential"}], ids=str)
def test_chebyshev_is_the_polynomial_of_the_graphs_weights(graph):
    """T_K(W / rho) / T_K(1 / rho), by the eigenvalues of W; it contracts more than W^K."""
    rounds = 5
    fleet = Fleet(settings_of(8, optimiser=STILL, graph=graph, averaging_rounds=rounds, gossip="chebyshev"))
    values, vectors = np.linalg.eigh(fleet.graph.matrix())
    rho = np.sort(np.abs(values))[-2]
    chosen = np.polynomial.chebyshev.Chebyshev.basis(rounds)
    expected = vectors @ np.diag(chosen(values / rho) / chosen(1 / rho)) @ vectors.T @ fleet.first
    found = fleet.run(1)
    assert np.allclose(found, expected, atol=1e-5)
    plain = np.linalg.matrix_power(fleet.graph.matrix(), rounds) @ fleet.first
    assert found.std(axis=0).mean() < plain.std(axis=0).mean()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "mode",
    [
        {"graph": RING, "local_steps": 2},
        {"graph": {"kind": "regular", "degree": 2, "dynamic": True}, "dropout": {"rate": 0.3}},
        {"noise": {"kind": "muffliato", **SEEDED}, "averaging_rounds": 3, "gossip": "chebyshev"},
        {"noise": {"kind": "zip", **SEEDED, "own_noise": True, "clip": 0.1}, "graph": STAR},
        {"kind": "resnet-batch", "codec": "int8"},
    ],
    ids=lambda mode: "-".join(mode),
)
def test_without_slack_runs_on_memory_and_over_a_real_redis_are_equal_to_the_bit(redis_url, mode):
    one, other = (Fleet(settings_of(5, **mode), redis_url=url).run(4) for url in (None, redis_url))
    assert (one == other).all()


@pytest.mark.slow
def test_a_worker_with_one_neighbour_takes_its_state_in_every_round():
    """The first round of a step finds the workers further apart than the last one, by far."""
    mode = {"graph": STAR, "averaging_rounds": 10, "gossip": "chebyshev"}
    fleet = Fleet(settings_of(4, **mode))
    fleet.run(12)
    assert [mode.stats()["offences"] for mode in fleet.modes] == [{}] * 4


@pytest.mark.slow
def test_running_statistics_are_averaged_with_the_weights():
    fleet = Fleet(settings_of(3, "resnet-batch", graph={"kind": "complete"}))
    fleet.run(2)
    one, *others = (learner.statistics() for learner in fleet.learners)
    assert one.size and np.isfinite(one).all() and all((one == other).all() for other in others)


# --- noise -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_noise_of_muffliato_is_averaged_away_and_that_of_zip_cancels():
    workers, std = 6, 0.5
    moved = {}
    for kind in ("gaussian", "muffliato", "anticorrelated", "zip"):
        rounds = 12 if kind == "muffliato" else 1
        noise = {"kind": kind, "std": std}
        fleet = Fleet(settings_of(workers, optimiser=STILL, averaging_rounds=rounds, graph=RING, noise=noise))
        found = fleet.run(9)
        moved[kind] = (found.mean(axis=0) - fleet.first.mean(axis=0)).std() / (std / np.sqrt(workers))
        if kind == "muffliato":
            assert found.std(axis=0).mean() < std / 20, "all workers have the same noise in the end"
    # Nine steps of independent noise; one of noise that each step takes back.
    assert moved["gaussian"] == pytest.approx(3, rel=0.15) and moved["muffliato"] == pytest.approx(3, rel=0.15)
    assert moved["anticorrelated"] == pytest.approx(1, rel=0.15)
    assert moved["zip"] < 1e-5


def test_a_neighbour_sees_the_weights_of_zip_with_noise_and_the_worker_keeps_them(monkeypatch):
    settings = settings_of(3, optimiser=STILL, graph={"kind": "complete"}, noise={"kind": "zip", "std": 0.5})
    seen, thread, original = {}, threading.local(), Channel.read

    def read(channel, peer, state):
        seen.setdefault(thread.worker, []).append(original(channel, peer, state).copy())
        return original(channel, peer, state)

    monkeypatch.setattr(Channel, "read", read)
    fleet = Fleet(settings, lambda worker, step: setattr(thread, "worker", worker))
    fleet.run(1)
    # Worker 0 reads those of 1 and 2, and so on.
    added = {
        worker: [vector - fleet.first[peer] for vector, peer in zip(seen[worker], peers, strict=True)]
        for worker, peers in {0: (1, 2), 1: (0, 2), 2: (0, 1)}.items()
    }
    for noises in added.values():
        assert [noise.std() for noise in noises] == pytest.approx([0.5, 0.5], rel=0.15)
    assert np.allclose(added[1][0], -added[2][0], atol=1e-5), "the two noises of worker 0 cancel"


def test_a_step_is_clipped_to_the_norm():
    noise = {"kind": "gaussian", "std": 1e-9, "clip": 0.01}
    optimiser = {"algorithm": "sgd", "lr": 10.0}
    fleet = Fleet(settings_of(2, optimiser=optimiser, graph=RING, noise=noise))
    found = fleet.run(1)
    away = np.linalg.norm(found.mean(axis=0) - fleet.first.mean(axis=0))
    assert 0 < away <= 0.01 * 1.01
    assert all(mode.stats()["clipped"] == 1.0 for mode in fleet.modes)


# --- who is missing ----------------------------------------------------------------------------


@pytest.mark.slow
def test_workers_that_sit_a_step_out_keep_their_weights_and_the_mean():
    fleet = Fleet(settings_of(5, optimiser=STILL, graph=RING, dropout={"rate": 0.4}))
    fleet.run(6)
    before, kept = fleet.first, 0
    for step in range(1, 7):
        found = np.stack([fleet.trace[step][worker] for worker in range(5)])
        assert np.allclose(found.mean(axis=0), before.mean(axis=0), atol=1e-6)
        kept += int((found == before).all(axis=1).sum())
        before = found
    assert 5 <= kept <= 25


@pytest.mark.slow
def test_the_others_go_on_when_a_worker_dies():
    fleet = Fleet(settings_of(5, optimiser=STILL, graph=RING))

    def live(worker):
        fleet.live(worker, 2 if worker == 3 else 12)
        if worker == 3:
            fleet.modes[3].close()
        else:
            fleet.modes[worker].finish()

    in_threads([lambda w=w: live(w) for w in range(5)])
    rest = [0, 1, 2, 4]
    expected = np.mean([fleet.trace[2][worker] for worker in rest], axis=0)
    assert np.allclose(np.mean([fleet.weights(worker) for worker in rest], axis=0), expected, atol=1e-6)
    assert fleet.modes[2].company().lost == (3,) and fleet.modes[0].company().lost == ()
    assert fleet.modes[4].stats()["absences"] == 10
    assert any("worker 3 is gone" in line for line in fleet.lines[4])
    close([fleet.modes[worker] for worker in rest])


# --- settings ----------------------------------------------------------------------------------


@pytest.mark.parametrize("path", [path for path in leaves() if path.startswith("mode[gossip].graph")])
def test_every_setting_of_a_graph_makes_the_graph(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, edges in (("edges", "0 1 2 3 4 5 6 7\n"), ("other", "0 1 2 3 4 5\n6 5 7\n")):
        (tmp_path / name).write_text(edges)
    value = {"shape": [2, 4], "degree": 2, "p": 0.9, "dynamic": True, "seed": 5, "path": "other"}[
        path.rpartition(".")[2]
    ]
    usual, changed = (graph_of(degan.settings.build(plain(path, *some, peers=8))).digest for some in ((), (value,)))
    assert usual != changed


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("kind", ["gaussian", "muffliato", "zip", "anticorrelated"])
def test_every_setting_of_a_noise_makes_the_noise(kind):
    def trained(**noise):
        return Fleet(settings_of(4, graph=RING, noise={"kind": kind, "std": 0.1, "seed": 1} | noise)).run(1)

    usual = trained()
    assert (usual == trained()).all()
    for change in ({"std": 0.2}, {"seed": 2}, {"seed": None}, {"clip": 1e-3}):
        assert not (usual == trained(**change)).all(), change


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("path", [path for path in leaves() if path.startswith("mode[gossip].share")])
def test_every_setting_of_a_share_changes_what_travels(path):
    kind, key = path.removeprefix("mode[gossip].share[").split("].")

    def trained(**share):
        return Fleet(settings_of(4, graph=RING, share={"kind": kind} | share)).run(3)

    usual = trained()
    assert (usual == trained()).all()
    assert not (usual == trained(**{key: [0.5, 1.0] if key == "fractions" else 0.9})).all()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("kind", ["topk", "random", "wavelet", "choco"])
def test_a_share_of_all_weights_is_the_average_of_all_weights(kind):
    share = {"kind": kind} | ({"fractions": [1.0]} if kind == "wavelet" else {"fraction": 1.0})
    share |= {"step_size": 1.0} if kind == "choco" else {}
    whole, shared = (Fleet(settings_of(4, graph=RING, **mode)).run(3) for mode in ({}, {"share": share}))
    assert np.allclose(whole, shared, atol=1e-5)


# --- refusals ----------------------------------------------------------------------------------

BAD = {
    "{kind: regular, degree: 5}": "mode.graph: degree 5 needs at least 6 workers",
    "{kind: regular, degree: 3}": "mode.graph: 5 workers cannot have 3 neighbours each, because 5 x 3 is odd",
    "{kind: torus}": "mode.graph: 5 workers cannot form a torus",
    "{kind: file, path: two-pieces.txt}": "mode.graph: two-pieces.txt has 2 components: 0, 1 | 2, 3, 4",
    "{kind: file, path: no-graph.txt}": "mode.graph: no-graph.txt",
    "{kind: file, path: missing.txt}": "mode.graph: missing.txt: there is no such file",
}


@pytest.mark.slow
@pytest.mark.parametrize("graph", BAD)
def test_a_graph_that_does_not_exist_is_one_line(graph, tmp_path, monkeypatch, capsys):
    """The launcher calls this command before it starts a worker, and passes its line and its exit code on."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "two-pieces.txt").write_text("0 1\n2 3\n3 4\n")
    (tmp_path / "no-graph.txt").write_text("hello world\n")
    settings = degan.settings.load("digits-gossip", ["peers=5", f"mode.graph={graph}"])
    (tmp_path / "file.yaml").write_text(degan.settings.dump(settings))
    assert prepare.main(["--config", "file.yaml"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"degan: {BAD[graph]}")


@pytest.mark.parametrize("graph", [STAR, {"kind": "small_world", "degree": 2, "dynamic": True}], ids=str)
def test_zip_needs_two_neighbours_or_noise_for_the_worker_itself(graph):
    noise = {"kind": "zip", "std": 1.0}
    with pytest.raises(UsageError, match="mode.noise.kind: .*mode.noise.own_noise"):
        graph_of(settings_of(5, graph=graph, noise=noise))
    graph_of(settings_of(5, graph=graph, noise=noise | {"own_noise": True}))
    graph_of(settings_of(5, graph=RING, noise=noise))
