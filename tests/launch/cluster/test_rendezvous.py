"""How a launcher's ranks find each other, and their saved workers."""

import contextlib
import os
import random
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import degan.settings
from degan.errors import UsageError
from degan.settings.security import read_secret
from degan.utils.rank import Rank, launched_as
from launch.cluster import rendezvous, resuming, task_redis
from launch.cluster.task import Task
from launch.hosts import protected
from launch.local import servers
from launch.output import Output
from launch.placement import SavedWorker
from peers.bus.redis.secret import RunSecret
from tests.support.secured import tls_server


class Store(dict):
    name = advice = ""
    address = own_address = "127.0.0.1"
    put = dict.__setitem__


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(rendezvous, "POLL_S_PER_RANK", 0.001)
    monkeypatch.setattr(rendezvous, "UNREADABLE_S", 0.05)


def gather(store, secrets, compute):
    def rank(number):
        try:
            ranks = rendezvous.Rendezvous(store, Rank("", number, len(secrets)), secrets[number], print)
            return ranks.gather(lambda: compute(number))
        except UsageError as error:
            return str(error)

    with ThreadPoolExecutor(len(secrets)) as pool:
        return list(pool.map(rank, range(len(secrets))))


def test_a_restart_takes_nothing_from_an_earlier_start():
    store = Store()
    for start, size in enumerate([3, 3, 1, 2, 5]):
        expected = [[start, number] for number in range(size)]
        assert gather(store, [None] * size, expected.__getitem__) == [expected] * size


def test_with_a_secret_the_store_has_no_password():
    for secret in (None, "secret"):
        assert gather(store := Store(), [secret] * 2, lambda _: "hunter2") == [["hunter2"] * 2] * 2
        assert any(b"hunter2" in value for value in store.values()) == (secret is None)


@pytest.mark.slow
@pytest.mark.parametrize("other", ["other", None])
def test_another_secret_is_named_on_all_ranks(other):
    assert all("DEGAN_SECRET" in one for one in gather(Store(), ["secret", other], str))


def test_a_value_does_not_count_under_another_key():
    class Swapping(Store):
        def get(self, key):
            return super().get(key.replace(".1.1", ".1.0"))

    assert all("DEGAN_SECRET" in one for one in gather(Swapping(), ["secret"] * 2, str))


@contextlib.contextmanager
def meeting(store, folders):
    """Yields each task once it has met the others, or else its error."""
    settings = degan.settings.load("smoke", [f"peers={len(folders)}"])

    def meet(number):
        task = Task(Rank("", number, len(folders)), settings, folders[number], None, [], Output())
        local = stack.enter_context(tempfile.TemporaryDirectory())
        try:
            task._meet(store, Path(local), stack)
        except UsageError as error:
            return str(error)
        return task

    # A server dies with the thread that has started it.
    with ThreadPoolExecutor(len(folders)) as pool, contextlib.ExitStack() as stack:
        yield list(pool.map(meet, range(len(folders))))


@pytest.mark.skipif(tls_server() is None, reason="no redis-server >= 7 with TLS on PATH")
@pytest.mark.parametrize(("folders", "given"), [("aa", None), ("ab", "x" * 16)])
def test_the_store_has_no_secret_of_the_run(tmp_path, monkeypatch, folders, given):
    monkeypatch.setenv("DEGAN_SECRET", given) if given else monkeypatch.delenv("DEGAN_SECRET", raising=False)
    with meeting(store := Store(), [tmp_path / one for one in folders]) as tasks:
        (text,) = {read_secret(task._security["secret"]) for task in tasks}
        secret = RunSecret(text)
        assert all(protected.answers(url, secret) and url.startswith("rediss://1") for url in tasks[0]._urls)
    assert not [one for one in (text, secret.password) if one.encode() in b"".join(store.values())]
    assert not list(tmp_path.glob("*/.secret*"))


@pytest.mark.parametrize("given", [None, "", "short"])
def test_nodes_without_a_common_disk_need_a_secret(tmp_path, monkeypatch, given):
    monkeypatch.delenv("DEGAN_SECRET", raising=False) if given is None else monkeypatch.setenv("DEGAN_SECRET", given)
    with meeting(Store(), [tmp_path / "a", tmp_path / "b"]) as errors:
        assert all(one.startswith("DEGAN_SECRET") for one in errors)


def test_a_redis_without_tls_serves_one_node_only(tmp_path, monkeypatch):
    def no_tls(*_):
        raise UsageError("no TLS")

    monkeypatch.setattr(servers, "find_with_tls", no_tls)
    secret = RunSecret("secret")
    with pytest.raises(UsageError, match="no TLS"), task_redis.serving(tmp_path, secret, False, ()):
        pass
    with meeting(Store(), [tmp_path] * 2) as tasks:
        assert all(protected.answers(url, secret) and url.startswith("unix://") for url in tasks[0]._urls)


def test_one_ranks_error_ends_all():
    def compute(number):
        if number == 1:
            raise UsageError("no Redis")

    assert gather(Store(), [None] * 3, compute) == ["rank 1: no Redis", "no Redis", "rank 1: no Redis"]


@pytest.mark.parametrize(
    ("routes", "hosts"),
    [
        ([("127.0.0.1", "127.0.1.1"), ("10.0.0.2", "10.0.0.1")], ["10.0.0.1", "10.0.0.2"]),
        ([("::1", "::1"), ("::1", "::1")], ["[::1]", "[::1]"]),
        ([("n0", ""), ("n1", "")], ["n0", "n1"]),
    ],
)
def test_no_node_gets_anothers_loopback_address(routes, hosts):
    assert task_redis.urls_of([(*one, 1) for one in routes]) == [f"rediss://{one}:1" for one in hosts]


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({"SLURM_STEP_ID": "0", "ENVIRONMENT": "BATCH"}, ("srun", 0, 4)),
        ({"ENVIRONMENT": "BATCH"}, None),
        ({"SLURM_STEP_ID": "4294967290"}, None),
        ({"SLURM_STEP_ID": "0", "SLURM_PTY_PORT": "1", "SLURM_PROCID": "1"}, ("srun", 1, 4)),
        ({"RANK": "5", "WORLD_SIZE": "8"}, ("torchrun", 5, 8)),
        ({"OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "2"}, ("mpirun", 1, 2)),
    ],
)
def test_the_innermost_launcher_counts_and_a_shell_of_slurm_is_none(more, expected):
    assert launched_as({"SLURM_PROCID": "0", "SLURM_NTASKS": "4"} | more) == expected


@pytest.mark.skipif(not os.path.exists("/proc"), reason="Slurm runs on Linux")
def test_only_the_task_that_has_a_terminal_is_the_interactive_shell():
    inherited = {"SLURM_PROCID": "0", "SLURM_NTASKS": "4", "SLURM_STEP_ID": "0", "SLURM_PTY_PORT": "1"}
    for options, expected in ((["--ctty"], None), ([], ("srun", 0, 4))):
        keyboard, terminal = os.openpty()
        task = subprocess.Popen(["setsid", *options, "sh", "-c", "echo; read line"], stdin=terminal, stdout=terminal)
        with task, open(keyboard, "rb", 0) as screen, open(terminal):
            screen.read(1)
            assert launched_as(inherited | {"SLURM_TASK_PID": str(task.pid)}) == expected


def test_workers_keep_their_numbers_when_their_nodes_swap_ranks():
    saved = {disk: [SavedWorker(f"w{number}", "", (5,), 1.0)] for disk, number in enumerate([2, 0, 1])}
    assert [seat.number for seat in resuming.assign([0, 1, 2], saved, False)] == [2, 0, 1]
    assert [seat.number for seat in resuming.assign([0, 1, 2], saved, True)] == [0, 1, 2]


def test_each_disk_continues_its_newest_checkpoint():
    draw = random.Random(0)
    for _ in range(300):
        ranks = [draw.randrange(3) for _ in range(draw.randint(1, 6))]
        homes = {disk: draw.sample(range(7), draw.randint(0, 3)) for disk in ranks}
        saved = {
            disk: [SavedWorker(f"w{one}", str(disk), (draw.randrange(3),), 0) for one in homes[disk]] for disk in homes
        }
        seats = resuming.assign(ranks, saved, draw.random() < 0.3)
        assert sorted(seat.number for seat in seats) == list(range(len(ranks)))
        for disk, workers in saved.items():
            here = [seat.saved for seat, one in zip(seats, ranks, strict=True) if one == disk and seat.saved]
            assert len(set(here) & set(workers)) == len(here) == min(len(workers), ranks.count(disk))
            assert not workers or max(one.steps for one in here) == max(one.steps for one in workers)
