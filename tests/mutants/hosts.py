"""Mutants of `degan hosts`: what comes from a host, which process is meant, and what is left there."""

from tests.mutants.mutant import Mutant

FLEET, SHELLS, PROCESS, REACH, RUN = (
    "tests/launch/hosts/test_host_fleet.py::",
    "tests/launch/hosts/test_shells.py::",
    "tests/degan/utils/test_pid_files.py::",
    "tests/launch/hosts/test_reach.py::",
    "tests/launch/hosts/test_hosts_run.py::",
)

MUTANTS = (
    Mutant(
        "characters of a log are counted for its bytes",
        "launch/hosts/copies.py",
        'chunk["start"] + len(data)',
        'chunk["start"] + len(data.decode("utf-8", "replace"))',
        FLEET + "test_all_bytes_of_a_log_come_also_those_of_a_character_in_two_parts",
    ),
    Mutant(
        "half a line of one host stands before a line of another",
        "launch/hosts/agent.py",
        'if data := data[: data.rfind(b"\\n") + 1]:',
        "if data:",
        FLEET + "test_lines_of_two_hosts_in_one_file_stay_whole",
    ),
    Mutant(
        "a worker's output is deleted with its host's folder",
        "launch/hosts/agent.py",
        'log = home / "run" / f"w{number}" / LOG',
        'log = home / f"w{number}.txt"',
        "tests/launch/hosts/test_hosts_run.py::test_a_run_comes_whole_and_leaves_nothing",
    ),
    Mutant(
        "a host is watched after the end of its run",
        "launch/hosts/fleet.py",
        "                place.host.cut()\n",
        "                break\n",
        FLEET + "test_nothing_is_written_after_the_end",
    ),
    Mutant(
        "another package of the host's user stands in for one of degan's",
        "launch/hosts/boot.py",
        "if not shadows_degan(folder)]",
        "if folder]",
        SHELLS + "test_other_packages_with_the_names_of_ours",
    ),
    Mutant(
        "a locked file means nothing where another user holds it",
        "degan/utils/pid_files.py",
        "return pid if is_locked(path) else None",
        "return None",
        PROCESS + "test_without_locks_or_without_proc_the_other_one_tells",
    ),
    Mutant(
        "a Redis stays on its host",
        "launch/hosts/agent.py",
        'pid_files = [home / "redis" / "pid", *home.glob("w*.session")]',
        'pid_files = [*home.glob("w*.session")]',
        RUN + "test_a_run_comes_whole_and_leaves_nothing",
    ),
    Mutant(
        "without TLS the workers get no run key",
        "launch/hosts/starting.py",
        "secrets_in(place.folder) if layers.has_key else None",
        "secrets_in(place.folder) if layers.has_tls else None",
        RUN + "test_one_redis_without_tls_leaves_the_run_key_unless_its_host_needs_none",
    ),
    Mutant(
        "the passwords of the nodes are in the collected run",
        "launch/hosts/copies.py",
        '("peers", "security", "bus")',
        '("security", "bus")',
        RUN + "test_one_redis_without_tls_leaves_the_run_key_unless_its_host_needs_none",
    ),
    Mutant(
        "one node of a run is mistaken for another",
        "launch/hosts/reach.py",
        '.get("subject") != ((("commonName", user_of(worker)),),):',
        '.get("subject") is None:',
        REACH + "test_the_problem_with_a_node_that_has_tls",
    ),
    Mutant(
        "every host gets every worker's secrets",
        "launch/hosts/encryption.py",
        " if one is host}",
        "}",
        "tests/launch/hosts/test_encryption.py::"
        "test_a_host_gets_only_the_secrets_of_its_workers_and_new_ones_at_each_start",
    ),
    Mutant(
        "a host without Redis gets a server's certificate",
        "launch/hosts/encryption.py",
        " for host in hosts if host.has_redis}",
        " for host in hosts}",
        "tests/launch/hosts/test_encryption.py::"
        "test_a_host_gets_only_the_secrets_of_its_workers_and_new_ones_at_each_start",
    ),
    Mutant(
        "a host with less deletes the newer checkpoint here",
        "launch/hosts/copies.py",
        "if self.is_current(place, home):",
        "if True:",
        "tests/launch/hosts/test_copies.py::test_a_host_with_less_deletes_no_checkpoint_here",
    ),
    Mutant(
        "nobody gets the newest checkpoint",
        "launch/placement.py",
        "if best and any(best.steps) and not any(",
        "if False and not any(",
        "tests/launch/test_placement.py",
    ),
    Mutant(
        "parts in flight survive a change of the workers' numbers",
        "degan/core/job/loop.py",
        '{"drops_in_flight": True}',
        "{}",
        "tests/simulator/test_regrouping.py::test_parts_in_flight_have_no_effect_after_a_change_of_the_workers_numbers",
    ),
)
