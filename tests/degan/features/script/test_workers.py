"""Scripts in worker processes, over Redis."""

import json
import signal

import pytest
import torch
from safetensors.torch import load_file

import degan
from degan.cli import export
from degan.reports.pages.run_page import write_report
from degan.storage.runs.folder import read_run
from degan.storage.runs.metrics import kind_of
from tests.degan.features.script.scripts import Sites, assert_equal, kill_both_in
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

WEIGHT = "0.weight"


@pytest.fixture
def sites(tmp_path, redis_url):
    made = []

    def make(workers, *overrides, **lines):
        made.append(Sites(tmp_path / str(len(made)), redis_url, workers, *overrides, **lines))
        return made[-1]

    yield make
    for one in made:
        one.close()


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("dtype", "mode"), [("float32", "federated"), ("float64", "federated"), ("bfloat16", "partial_exchange")]
)
def test_one_worker_ends_bitwise_as_the_plain_script(sites, dtype, mode):
    before = f"model, x, y = (one.to(torch.{dtype}) for one in (model, x, y))"
    plain, worker = sites(1, before=before), sites(1, f"mode.name={mode}", before=before)
    plain.train_plainly()

    assert worker.train() == [0]
    assert_equal(worker.saved("final"), plain.saved("final"))


def test_two_workers_begin_alike_get_the_weighted_mean_and_export_it(sites, tmp_path):
    # A copy of the best model replaces nothing.
    lines = {"before": "import copy; best = model", "inside": "best = copy.deepcopy(model)"}
    run = sites(2, "run.record=true", **lines, after="assert sys.argv[1:] == ['--lr', '1']")
    assert run.train("--", "--lr", "1") == [0, 0]

    assert_equal(run.saved("top0", 1), run.saved("top0", 0))
    large, small = run.saved("end0", 0), run.saved("end0", 1)
    for name in (WEIGHT, "1.running_var"):
        assert not torch.allclose(large[name], small[name], atol=1e-3)
        torch.testing.assert_close(run.saved("top1", 1)[name], (2000 * large[name] + 200 * small[name]) / 2200)
    assert_equal(run.saved("final", 1), run.saved("final", 0))
    assert '"initial"' in (run.run / "w0" / "sent.jsonl").read_text()
    for worker in (0, 1):
        kept = load_file(run.run / f"w{worker}" / "initial.safetensors")
        assert_equal({name.removeprefix("classifier."): one for name, one in kept.items()}, run.saved("top0", 0))

    assert export.main([str(run.run), "--out", str(tmp_path / "model.safetensors")]) == 0
    assert_equal(load_file(tmp_path / "model.safetensors"), run.saved("final"))
    assert export.main([str(run.run), "--out", str(tmp_path / "model.onnx")]) == 2
    assert export.main([str(run.run), "--step", "2", "--out", str(tmp_path / "model.safetensors")]) == 0
    assert_equal(load_file(tmp_path / "model.safetensors"), run.saved("top2"))


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", ["fedadam", "diloco", "slowmo", "gossip", "partial_exchange"])
def test_an_algorithm_that_averages_begins_alike_and_brings_the_workers_together(sites, mode):
    run = sites(2, f"mode.name={mode}")
    assert run.train() == [0, 0]

    assert_equal(run.saved("top0", 1), run.saved("top0", 0))
    final = [run.saved("final", worker)[WEIGHT] for worker in (0, 1)]
    torch.testing.assert_close(*final, rtol=0, atol=1e-3)
    assert not torch.allclose(final[0], run.saved("top0")[WEIGHT], atol=1e-2)


def test_partial_exchange_sends_the_raw_parts_of_a_16_bit_model_in_16_bits(sites):
    wide = "model.register_parameter('wide', torch.nn.Parameter(torch.randn(250_000)))"
    before = f"{wide}; model, x, y = (one.bfloat16() for one in (model, x, y))"
    run = sites(2, "mode={name: partial_exchange, codec: raw, parts: 1, slack: 0}", before=before)
    assert run.train() == [0, 0]
    second, third = map(json.loads, (run.run / "w0" / "stats.jsonl").read_text().splitlines()[1:3])
    assert third["received_bytes"] < 4.1 * 500_000 and second["received_bytes"] > 2 * 500_000


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", ["federated", "gossip"])
def test_a_model_of_16_bits_travels_in_16_bits(sites, mode):
    wide = "model.register_parameter('wide', torch.nn.Parameter(torch.randn(250_000)))"
    run = sites(2, f"mode.name={mode}", before=f"{wide}; model, x, y = (one.bfloat16() for one in (model, x, y))")
    assert run.train() == [0, 0]
    last = json.loads((run.run / "w1" / "stats.jsonl").read_text().splitlines()[-1])
    # The initial weights, and one model in each round.
    assert 1 < last["received_bytes"] / ((1 + last["step"]) * 500_000) < 1.1


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_large_initial_weights_leave_the_node_once_all_have_them(sites, route):
    before = "import degan.core.runtime.meeting; degan.core.runtime.meeting.KEPT_INITIAL_BYTES = 0"
    inside = """\
if W == epoch == 0:
    import redis
    settings = degan.features.script.site.current().settings
    assert not redis.Redis.from_url(settings.peers[0]).keys(f"*{settings.name}*:board:initial")"""
    run = sites(2, "mode.name=partial_exchange", f"mode.route={route}", before=before, inside=inside)
    assert run.train() == [0, 0]
    assert_equal(run.saved("top0", 1), run.saved("top0", 0))


@pytest.mark.costly
def test_the_initial_weights_spread_over_a_graph(sites):
    run = sites(4, "mode.name=gossip", "mode.graph.kind=ring")
    assert run.train() == [0] * 4
    assert_equal(run.saved("top0", 2), run.saved("top0", 0))


@pytest.mark.parametrize(("dtype", "mode"), [("float32", "federated"), ("bfloat16", "diloco")])
def test_a_killed_run_resumes_bitwise(sites, dtype, mode):
    lines = {"before": f"model, x, y = (one.to(torch.{dtype}) for one in (model, x, y))", "inside": kill_both_in(2)}
    whole, killed = (sites(2, f"mode.name={mode}", **lines) for _ in range(2))
    (killed.folder / "kill").touch()
    assert whole.train() == [0, 0] and killed.train() == [-signal.SIGKILL] * 2

    (killed.folder / "kill").unlink()
    assert killed.train("--resume", "latest") == [0, 0]
    assert_equal(killed.saved("final", 1), whole.saved("final", 1))


@pytest.mark.costly
def test_a_worker_runs_ahead_by_its_slack_and_the_killed_run_resumes_from_there(sites):
    """Worker 1 stays in its second pass until worker 0 has saved two more checkpoints; then both die."""
    inside = """\
if os.path.exists(f"{HERE}/kill") and (W, epoch) in ((0, 3), (1, 1)):
    save("ahead")
    while not all(os.path.exists(f"{HERE}/ahead-{other}-0") for other in (0, 1)):
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)"""
    killed = sites(2, "mode.name=partial_exchange", before="import time", inside=inside)
    (killed.folder / "kill").touch()
    assert killed.train() == [-signal.SIGKILL] * 2

    (killed.folder / "kill").unlink()
    (killed.folder / "top2-0-0").unlink()
    assert killed.train("--resume", "latest") == [0, 0]
    assert not any(killed.has_saved("top2", worker) for worker in (0, 1)) and killed.has_saved("top3", 1)
    assert_equal(killed.saved("final", 0), killed.saved("final", 1))


@pytest.mark.costly
def test_the_other_of_two_finishes_if_the_leader_dies_before_it_has_posted_a_round(sites):
    before = """\
from peers.rounds.rounds import LeaderRounds
post = LeaderRounds.post
def post_or_die(rounds, board, round, *rest):
    if (W, board, round) == (0, "round_start", 3):
        rounds.session.drain()
        os.kill(os.getpid(), signal.SIGKILL)
    post(rounds, board, round, *rest)
LeaderRounds.post = post_or_die"""
    run = sites(2, "mode.name=diloco", "bus.lease_s=3", before=before)
    # A worker that ends alone exits with code 3.
    assert run.train() == [-signal.SIGKILL, 3]
    assert "finished after 4 rounds" in run.started[1].text and "rejoining" not in run.started[1].text


@pytest.mark.costly
def test_another_worker_leads_after_the_leaders_death_and_all_stop_together(sites):
    inside = (
        "if (epoch, W) == (1, 0): os.kill(os.getpid(), signal.SIGKILL)\n"
        "if (epoch, W) == (2, 2): os.kill(os.getpid(), signal.SIGUSR2)"
    )
    run = sites(3, "run.steps=1000", "bus.lease_s=5", inside=inside)
    assert run.train() == [-signal.SIGKILL, 0, 0]

    assert_equal(run.saved("top2", 1), run.saved("top2", 2))
    newest = [max((run.run / f"w{worker}" / "checkpoints").iterdir()) for worker in (1, 2)]
    assert newest[0].name == newest[1].name and not run.has_saved("final", 1)
    assert_equal(*(load_file(folder / "model.safetensors") for folder in newest))


def test_a_stop_ends_the_script_before_the_code_after_its_loop(sites):
    run = sites(1, inside="if epoch == 1: os.kill(os.getpid(), signal.SIGTERM)")
    assert run.train() == [0]
    assert run.has_saved("end1", 0) and not run.has_saved("top2", 0) and not run.has_saved("final", 0)


def test_a_test_in_batches_leaves_no_result_and_the_page_has_the_warnings(sites):
    doubtful = "degan.score(torch.rand(4, 1), torch.ones(4), 'accuracy')"
    run = sites(1, inside=doubtful, after="for value in (0.25, 0.75): degan.score({'dice': [value]})")
    assert run.train() == [2]

    assert [kind_of(name).word for name in read_run(run.run).measures] == ["validation accuracy"]
    assert "probabilities" in write_report(run.run).read_text()


MISTAKES = {
    "break": ("break", 0, None),
    "exit": ("sys.exit()", 0, None),
    "exception": ("1 / 0", 2, "ZeroDivisionError"),
    "nan": ("model[0].bias.data.fill_(float('nan'))", 2, "classifier.0.bias has NaN"),
    "replaced": ("import copy; model = copy.deepcopy(model)", 2, "model is replaced inside the loop"),
    "layer": ("model.append(nn.Linear(1, 1))", 2, "classifier.4.bias was not there"),
    "twice": ("degan.rounds(model, samples=1)", 2, "a second time"),
}


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mistake", "worker", "mode"),
    [
        *((name, number % 2, "federated") for number, name in enumerate(MISTAKES)),
        ("break", 1, "gossip"),
        ("exception", 0, "partial_exchange"),
    ],
)
def test_a_script_that_ends_early_leaves_and_the_other_one_finishes(sites, mistake, worker, mode):
    line, code, said = MISTAKES[mistake]
    run = sites(2, f"mode.name={mode}", inside=f"if epoch == 1 and W == {worker}: {line}")
    assert run.train() == [code if number == worker else 0 for number in (0, 1)]

    assert run.has_saved("end3", 1 - worker) and not run.has_saved("top2", worker)
    assert run.has_saved("final", worker) == (mistake == "break")
    assert all(one.isfinite().all() for one in run.saved("final", 1 - worker).values())
    if said:
        last = run.started[worker].text.splitlines()[-1]
        place = run.line_of(line if mistake in ("exception", "twice") else "for epoch in")
        assert said in last and f"{place}: " in last


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("sys.exit()", "never calls degan.rounds"),
        ("model[3] = nn.Sequential(model[3])", "model (digest of the layers)"),
        ("model[0].bias.data += 1", "model (digest of the frozen parameters)"),
    ],
)
def test_the_others_begin_at_once_without_a_script_that_does_not_fit(sites, line, said):
    frozen = "model[0].bias.requires_grad_(False).data.zero_(); os.environ['DEGAN_LAUNCHED'] = '1'"
    run = sites(3, "bus.begin_with=2", "connect_timeout_s=3600", before=f"{frozen}\nif W == 1: {line}")
    assert run.train() == [0, 2, 0]

    last = run.started[1].text.splitlines()[-1]
    assert said in last and (run.line_of("for epoch in") in last or "never" in said)


def test_a_run_that_needs_all_workers_ends_at_once_and_names_the_failed_script(sites):
    run = sites(2, "connect_timeout_s=3600", before="os.environ['DEGAN_LAUNCHED'] = '1'\nif W == 1: 1 / 0")
    assert run.train() == [2, 2]
    assert "worker 1 has failed" in run.started[0].text.splitlines()[-1]
    assert "ZeroDivisionError" not in run.started[0].text


def test_workers_of_one_folder_wait_for_a_script_that_is_still_reading_its_data(sites):
    before = (
        "import time, degan.features.script.starting as starting; starting.TELL_AFTER_S = 0; save('ready')\n"
        "while W == 1 and not os.path.exists(f'{HERE}/go'): time.sleep(0.01)"
    )
    run = sites(2, "bus.begin_with=1", "connect_timeout_s=5", before=before)
    (run.run / "w1").mkdir(parents=True)
    slow = run.start(1)
    wait_for(lambda: run.has_saved("ready", 1), "the slow script")
    first = run.start(0)
    first.until("waiting for worker 1, whose script has not reached degan.rounds")
    (run.folder / "go").touch()

    assert (first.end(), slow.end()) == (0, 0) and run.has_saved("top0", 1)


@pytest.mark.costly
def test_a_late_worker_joins_during_a_long_pass_with_the_shared_weights(sites):
    wait = "import time\nwhile epoch == 1 and W == 0 and not os.path.exists(f'{HERE}/go'): time.sleep(0.01)"
    run = sites(2, "bus.begin_with=1", "connect_timeout_s=0.5", "bus.lease_s=3", "run.steps=6", inside=wait)
    first = run.start(0)
    wait_for(lambda: run.has_saved("top1", 0), "the second pass")
    late = run.start(1)
    late.until("waiting")
    (run.folder / "go").touch()

    assert (first.end(), late.end()) == (0, 0) and "rejoining" not in first.text
    assert not run.has_saved("top0", 1)
    assert_equal(*(load_file(run.run / f"w{worker}" / "initial.safetensors") for worker in (0, 1)))
    assert_equal(run.saved("top5", 1), run.saved("top5", 0))
    lines = [json.loads(line) for line in (run.run / "w0" / "stats.jsonl").read_text().splitlines()]
    assert lines[-1]["answered"] == 2


@pytest.mark.release
def test_a_worker_that_dies_rejoins_with_what_it_keeps_although_a_pass_outlasts_a_lease(sites):
    before = "import time"
    inside = (
        "optimiser.state['passes'] = optimiser.state.get('passes', []) + [epoch]\n"
        "if (epoch, W) == (1, 1): os.kill(os.getpid(), signal.SIGKILL)\n"
        "while (epoch, W) == (2, 0) and not os.path.exists(f'{HERE}/go'): time.sleep(0.01)"
    )
    settings = "mode.name=partial_exchange", "mode.slack=0", "bus.lease_s=2", "run.steps=5"
    run = sites(2, *settings, before=before, inside=inside, after="print('passes', optimiser.state['passes'])")
    first = run.start(0)
    assert run.start(1).end() == -signal.SIGKILL
    wait_for(lambda: run.has_saved("top2", 0), "the third pass")
    again = run.start(1, "--resume", "latest")
    first.until("no new step")
    (run.folder / "go").touch()

    assert (first.end(), again.end()) == (0, 0) and "rejoining" not in first.text + again.text
    assert "passes [0, 3, 4]" in again.text


def test_a_local_network_stays_and_frozen_parameters_are_not_sent(sites):
    before = "torch.manual_seed(9); model.insert(0, nn.Linear(4, 4).requires_grad_(False))"
    run = sites(2, "keep_local=[model.4]", before=before)
    assert run.train() == [0, 0]

    first, second = run.saved("final", 0), run.saved("final", 1)
    assert torch.equal(first["1.weight"], second["1.weight"]) and not torch.equal(first["4.weight"], second["4.weight"])
    manifest = json.loads((run.run / "w1" / "checkpoints" / "000004" / "manifest.json").read_text())
    assert "classifier.0.weight" not in load_file(run.run / "w1" / "checkpoints" / "000004" / "model.safetensors")
    assert (run.run / "w1" / f"frozen-{manifest['values']['frozen_digest']}.safetensors").is_file()

    layers = [torch.nn.Linear(4, 4), torch.nn.Linear(4, 6), torch.nn.BatchNorm1d(6), torch.nn.Dropout()]
    model = torch.nn.Sequential(*layers, torch.nn.Linear(6, 1))
    assert_equal(degan.load(run.run, worker=1, model=model).state_dict(), second)


@pytest.mark.release
def test_the_error_of_another_rank_is_the_workers_error(sites):
    run = sites(1, "script.ranks=2", before="torch.distributed.init_process_group('gloo')", inside="1 / (1 - RANK)")
    assert run.train() == [2]
    assert f"rank 1: {run.line_of('1 - RANK')}: ZeroDivisionError" in run.started[0].text.splitlines()[-1]
    assert not list(run.run.glob("w0/rank-*"))


@pytest.mark.release
def test_two_ranks_are_one_worker_and_resume_bitwise(sites):
    lines = {
        "before": (
            "torch.distributed.init_process_group('gloo'); torch.manual_seed(RANK)\n"
            "for one in model.parameters():\n"
            "    one.register_post_accumulate_grad_hook(lambda one: torch.distributed.all_reduce(one.grad) and None)"
        ),
        "inside": "if (epoch, RANK) == (1, 0) and os.path.exists(HERE + '/stop'): os.kill(os.getpid(), signal.SIGTERM)",
    }
    whole, stopped = sites(1, "script.ranks=2", **lines), sites(1, "script.ranks=2", **lines)
    (stopped.folder / "stop").touch()
    assert whole.train() == stopped.train() == [0] and not stopped.has_saved("top2", 0)

    assert stopped.train("--resume", "latest") == [0]
    assert_equal(whole.saved("final", rank=1), whole.saved("final", rank=0))
    assert_equal(stopped.saved("final", rank=1), whole.saved("final", rank=0))


def test_a_frozen_parameter_that_changes_later_ends_the_run(sites):
    run = sites(1, before="model[0].requires_grad_(False)", inside="model[0].bias.data += epoch == 1")
    assert run.train() == [2] and "was frozen" in run.started[0].text and not run.has_saved("top2", 0)
