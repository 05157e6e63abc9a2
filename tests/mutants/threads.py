"""Mutants of what is still at work while its caller goes on, and of lengths that are equal once in many chunks."""

from tests.mutants.mutant import Mutant

LEASE = "peers/membership/lease.py"
POOL, OF_POOL = "peers/vectors/pool.py", "tests/peers/vectors/test_pool.py::"
OF_LEASES = "tests/peers/membership/test_leases.py::"

MUTANTS = (
    Mutant(
        "the failure of a pool thread is lost",
        POOL,
        "            future.result()\n",
        "            future.exception()\n",
        "tests/peers/test_pool_sizes.py::test_a_failure_in_a_pool_thread_ends_the_worker",
    ),
    Mutant(
        "the slices depend on the size of the pool",
        POOL,
        "range(0, size, SLICE_VALUES)",
        "range(0, size, SLICE_VALUES + self.size - 1)",
        f"{OF_POOL}test_sums_over_slices_equal_those_of_whole_vectors_bitwise",
    ),
    Mutant(
        "a part is added at the wrong place of a later slice",
        "peers/exchange/gradients.py",
        "item.values[start - item.slice.start : stop - item.slice.start]",
        "item.values[: stop - start]",
        "tests/peers/test_pool_sizes.py::test_an_exchange_is_bitwise_equal_for_any_size_of_the_pool",
    ),
    Mutant(
        "the heartbeat is not awaited at the end",
        LEASE,
        "self._heartbeat_thread.join(5.0)\n        with self._write_lock:\n            self._bus.release_lease()",
        "pass\n        self._bus.release_lease()",
        f"{OF_LEASES}test_a_lease_is_given_back_after_the_last_renewal_and_its_thread",
    ),
    Mutant(
        "news bring a lease back that was given back",
        LEASE,
        "                if self._closing.is_set():\n                    return\n",
        "",
        f"{OF_LEASES}test_another_threads_news_do_not_bring_a_lease_back",
    ),
    Mutant(
        "a posted state is not copied",
        "peers/neighbours/neighbours.py",
        "            copies[name] = self._buffers.take(vector.size)\n            np.copyto(copies[name], vector)\n",
        "            copies[name] = vector\n",
        "tests/peers/neighbours/test_fleet.py::"
        "test_a_posted_state_is_that_of_its_round_although_the_values_change_before_it_leaves",
    ),
    Mutant(
        "a compressed chunk of the same length is sent",
        "peers/codecs/packed.py",
        "return packed if len(packed) < len(payload) else payload",
        "return packed if len(packed) <= len(payload) else payload",
        "tests/peers/codecs/test_packed.py::test_a_chunk_that_packs_to_its_own_length_is_read_as_it_is",
    ),
)
