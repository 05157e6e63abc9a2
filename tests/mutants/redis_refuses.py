"""Mutants of what a worker does when a Redis refuses it, and of how workers share a host."""

from tests.mutants.mutant import Mutant

WRITER, CLIENT = "peers/bus/redis/writer.py", "peers/bus/redis/client.py"
OF_FAILOVERS = "tests/peers/bus/test_failover.py::"

MUTANTS = (
    Mutant(
        "after a failover the old primary is asked again over the same connection",
        WRITER,
        "            self.hang_up()\n            raise redis.ResponseError(refused)",
        "            batch.sent = 0\n            raise redis.ResponseError(refused)",
        f"{OF_FAILOVERS}test_a_worker_goes_on_at_the_new_primary_of_the_same_name",
    ),
    Mutant(
        "a replica that lacks the lease ends the incarnation",
        "peers/bus/redis/own_lease.py",
        '                    self._writer.check_writable()\n                    return "expired"',
        '                    return "expired"',
        f"{OF_FAILOVERS}test_a_replica_that_lacks_something_ends_no_incarnation",
    ),
    Mutant(
        "a changed password is waited for",
        "peers/bus/redis/diagnosis.py",
        "return not known.is_final",
        "return True",
        f"{OF_FAILOVERS}test_a_changed_password_is_not_waited_for",
    ),
    Mutant(
        "the clients of this run count as others",
        "peers/doctor/checks.py",
        ' and not one["name"].startswith(run_prefix)',
        "",
        "tests/peers/doctor/test_checkup.py::test_the_clients_of_others_count_and_those_of_the_run_do_not",
    ),
    Mutant(
        "a worker takes more threads when another one has gone",
        "degan/core/job/process/cores.py",
        "and threads < torch.get_num_threads()",
        "and threads != torch.get_num_threads()",
        "tests/degan/core/job/test_cores.py::test_a_worker_takes_its_share_and_less_when_another_one_comes",
    ),
    Mutant(
        "a state is awaited from a worker that was started again",
        "peers/membership/join.py",
        "lease is not None and lease.incarnation != incarnation",
        "lease is None",
        "tests/peers/membership/test_joining.py::test_the_next_helper_serves_if_the_first_is_lost_in_the_download",
    ),
)
