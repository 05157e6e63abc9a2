"""Mutants of boards and neighbours: what counts as a round, what is read, and what leases tell."""

from tests.mutants.mutant import Mutant

BOARD, STATES, READER = "peers/bus/redis/board.py", "peers/neighbours/states.py", "peers/neighbours/reader.py"
OF_BOARDS = "tests/peers/bus/test_board.py::"
FLEET = "tests/peers/neighbours/test_fleet.py::"
OF_STATES = "tests/peers/neighbours/test_states.py::"

MUTANTS = (
    Mutant(
        "a round that came in part is read again from its beginning",
        BOARD,
        "if not self.entries or not sought.low",
        "if self.entries is not None or not sought.low",
        f"{OF_BOARDS}test_a_round_that_came_in_part_is_not_read_twice",
    ),
    Mutant(
        "a round without one of its entries is whole",
        BOARD,
        " or number not in (len(entries) + 1, END_MARKER + len(entries)):",
        ":",
        f"{OF_BOARDS}test_a_round_that_has_lost_an_entry_is_none",
    ),
    Mutant(
        "an id that no worker writes is taken",
        BOARD,
        "= (header, payload) if number else",
        "= (header, payload) if number is not None else",
        f"{OF_BOARDS}test_an_id_that_no_worker_writes_is_refused_and_the_other_boards_are_read",
    ),
    Mutant(
        "a board keeps one round more than it should",
        "peers/bus/redis/writer.py",
        "if number <= round - kept_rounds]",
        "if number < round - kept_rounds]",
        f"{OF_BOARDS}test_only_the_last_rounds_are_kept",
    ),
    Mutant(
        "a state that came early counts at once",
        STATES,
        "elif round == self._round + 1 and self._may_prefetch(peer):",
        "elif False:",
        "tests/peers/neighbours/test_reading.py::"
        "test_the_next_state_is_read_before_this_round_is_over_and_counts_after_it",
    ),
    Mutant(
        "a worker that is done is not met",
        STATES,
        "lease.is_training or lease.is_leaving",
        "lease.is_training",
        f"{OF_STATES}test_a_neighbour_is_met_in_the_middle_of_the_run_and_at_its_end",
    ),
    Mutant(
        "who is gone is looked for again while the rest of it is read",
        READER,
        "if not self._read_boards(SHORT_READ_TIMEOUT_S):",
        "if not self._read(SHORT_READ_TIMEOUT_S):",
        f"{FLEET}test_workers_die_on_a_graph_that_changes_and_the_mean_of_the_others_stays",
    ),
    Mutant(
        "a worker that has ended is silent",
        "peers/neighbours/reachability.py",
        "time_s < EXIT_HEARTBEAT and ",
        "",
        "tests/peers/neighbours/test_reachability.py::test_a_worker_that_has_ended_or_never_came_is_not_silent",
    ),
    Mutant(
        "a lease tells of workers that do not exist",
        "peers/membership/lease.py",
        "lease.heard[: self._workers]",
        "lease.heard",
        "tests/peers/neighbours/test_strangers.py::test_workers_outside_the_graph_of_which_a_lease_tells_are_left_out",
    ),
    Mutant(
        "the stop comes before all have heard of it",
        "peers/neighbours/neighbours.py",
        "rounds = 2 * (1 + (options.slack or 0)) * max(1, self._graph.diameter)",
        "rounds = 2 * (1 + (options.slack or 0))",
        f"{FLEET}test_all_stop_after_the_same_round_wherever_it_was_asked",
    ),
    Mutant(
        "an absent neighbour keeps its weight",
        "peers/graphs/graph.py",
        "set(present).issuperset(self.neighbours(worker, round))",
        "set(present).issubset(self.neighbours(worker, round))",
        f"{FLEET}test_the_weight_of_a_worker_that_is_gone_goes_to_its_neighbours_own_states",
    ),
)
