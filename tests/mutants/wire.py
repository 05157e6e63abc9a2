"""Mutants of state transfer, the wire, the bus and the robust rules."""

from tests.mutants.mutant import Mutant

STATES, RESP, ROBUST = (
    "tests/peers/bus/test_states.py::",
    "tests/peers/bus/test_resp.py::",
    "tests/peers/vectors/test_reduce_by_hand.py::",
)
LEASES, READER, LAYOUTS = (
    "tests/peers/membership/test_leases.py::",
    "tests/peers/session/test_reader.py::",
    "tests/peers/wire/test_layouts.py::",
)
GOLDEN = "tests/peers/wire/test_golden_wire.py::"
BOARDS = "tests/peers/bus/test_board.py::"

MUTANTS = (
    Mutant(
        "a joiner takes a state of other vectors",
        "peers/bus/states.py",
        "if not set(self._names).difference(self._optional) <= set(self._vectors) <= set(self._names):",
        "if not self._vectors:",
        f"{STATES}test_other_vectors_than_the_expected_ones_are_refused",
    ),
    Mutant(
        "a given state never goes",
        "peers/membership/join.py",
        "self._bus.delete_board(incarnation)",
        "pass",
        "tests/peers/membership/test_joining.py::test_a_state_stays_for_as_long_as_its_joiner_needs_it",
    ),
    Mutant(
        "an answer of Redis is accepted by its prefix",
        "peers/bus/redis/resp.py",
        "            if available == len(text):\n",
        "            if available:\n",
        f"{RESP}test_a_prefix_of_an_expected_reply_is_no_answer "
        f"{RESP}test_a_reply_that_only_begins_as_expected_is_read_as_any_other",
    ),
    Mutant(
        "a server may claim a list of any length",
        "peers/bus/redis/resp.py",
        "size = self._length(rest, MAX_ITEMS)",
        "size = self._length(rest, 2**60)",
        f"{RESP}test_nonsense_and_absurd_sizes_are_refused_before_memory_is_taken",
    ),
    Mutant(
        "states travel in the codec of the parts",
        "peers/exchange/layout.py",
        'Kinds({"part": part, "state": (raw,)}, EXCHANGE_MAPS',
        'Kinds({"part": part, "state": (self.codec,)}, EXCHANGE_MAPS',
        f"{LAYOUTS}test_states_are_exact_and_parts_may_be_where_they_travel_whole",
    ),
    Mutant(
        "each chunk has the small numbers of the first",
        "peers/wire/encode.py",
        "x=extras if index == 0 else {},",
        "x=extras,",
        f"{GOLDEN}test_a_long_vector_travels_in_chunks_and_only_the_first_has_extras",
    ),
    Mutant(
        "the median norm is the upper one",
        "peers/vectors/reduce.py",
        "[(len(norms) - 1) // 2]",
        "[len(norms) // 2]",
        f"{ROBUST}test_a_clipped_mean_cuts_to_the_lower_median_norm",
    ),
    Mutant(
        "a trimmed mean trims one side",
        "peers/vectors/reduce.py",
        "mean(list(rows[trimmed : len(vectors) - trimmed]))",
        "mean(list(rows[trimmed:]))",
        f"{ROBUST}test_a_trimmed_mean_leaves_as_many_out_at_either_end",
    ),
    Mutant(
        "one bad peer makes room in the norm gate for another",
        "peers/vectors/update_filter.py",
        "others[(len(others) - 1) // 2] if others else 0.0",
        "others[len(others) // 2] if others else 0.0",
        f"{ROBUST}test_the_limit_follows_the_lower_median_of_the_others_where_that_is_larger",
    ),
    Mutant(
        "a peer is dropped before its last entries are read",
        "peers/session/reader.py",
        "self._drain()\n                self._drop(peer",
        "self._drop(peer",
        f"{READER}test_a_peer_without_a_lease_is_dropped_once_after_all_its_entries",
    ),
    Mutant(
        "an old poll drops a peer's new incarnation",
        "peers/session/reader.py",
        'str(poll.value), known.get(peer, ""))',
        "str(poll.value))",
        f"{READER}test_a_missing_lease_does_not_drop_an_incarnation_that_is_admitted_after_the_poll",
    ),
    Mutant(
        "a run without some workers goes on with those that lack its step",
        "peers/membership/common_start.py",
        "if chosen in steps]",
        "if steps]",
        "tests/peers/membership/test_seats.py::test_a_run_goes_on_from_the_newest_step_and_who_lacks_it_joins",
    ),
    Mutant(
        "a joiner takes the state of the peer that is furthest behind",
        "peers/membership/late_start.py",
        "-present[peer].step",
        "present[peer].step",
        f"{LEASES}test_the_helper_is_the_furthest_peer",
    ),
    Mutant(
        "a board lives for an hour, whatever is asked",
        "peers/bus/redis/writer.py",
        "return default_ttls_s | self._custom_ttls_s",
        "return default_ttls_s",
        "tests/peers/bus/test_redis_bus.py::test_a_board_stays_for_as_long_as_a_worker_asks",
    ),
    Mutant(
        "a question for an unfinished round brings its payload",
        "peers/bus/redis/board.py",
        'low, last = b"%d-%d" % (sought.low, END_MARKER),',
        'low, last = b"%d" % sought.low,',
        f"{BOARDS}test_a_question_for_a_round_that_is_still_written_costs_no_payload",
    ),
    Mutant(
        "a fetched round may have any size",
        "peers/bus/redis/bus.py",
        "if max_bytes < 0:",
        "if False:",
        f"{BOARDS}test_a_fetched_round_has_at_most_as_many_bytes_as_the_reader_allows",
    ),
    Mutant(
        "a cleared board counts as lost",
        "peers/bus/redis/writer.py",
        "                self._kept.pop(key, None)\n",
        "",
        f"{BOARDS}test_a_cleared_board_is_no_loss_when_the_lease_is_restored",
    ),
)
