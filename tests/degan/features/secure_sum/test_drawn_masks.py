"""Masks and sums at drawn sizes beyond a block: against an independent keystream, and as the leader sees them."""

import itertools
import random

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from degan.features.secure_sum import before_training, masks
from degan.features.secure_sum.fixed_point import BLOCK_VALUES, FixedPoint
from degan.features.secure_sum.masks import Mask, Masker
from tests.degan.features.secure_sum.test_secure_sum import STEP, Sites

SIZES = (1, 7, BLOCK_VALUES - 1, BLOCK_VALUES, BLOCK_VALUES + 1, 2 * BLOCK_VALUES + 3)


def keystream(seed, parts):
    """Counter mode from its definition (NIST SP 800-38A), cut into arrays like `parts`."""
    ends = np.cumsum([0, *(part.nbytes for part in parts)])
    counters = np.zeros((ends[-1] // 16 + 1, 2), ">u8")
    counters[:, 1] = np.arange(len(counters))
    stream = Cipher(algorithms.AES256(seed), modes.ECB()).encryptor().update(counters.tobytes())
    return [np.frombuffer(stream, part.dtype, part.size, start) for part, start in zip(parts, ends, strict=False)]


def assert_noise(arrays):
    """No 64-bit word is zero, and at most one repeats. True noise fails with a probability below 1e-12."""
    words = np.sort(np.concatenate([np.frombuffer(one.tobytes(), "<u8", one.nbytes // 8) for one in arrays]))
    assert words[0] and np.count_nonzero(words[1:] == words[:-1]) <= 1
    assert all(0.45 < np.mean(words >> np.uint64(bit) & np.uint64(1)) < 0.55 for bit in (0, 31, 32, 63))


@pytest.mark.parametrize("seed", range(12))
def test_each_mask_is_one_keystream_over_all_blocks_and_parts(seed):
    draws = random.Random(seed)
    drawn = [Mask(draws.randbytes(32), draws.choice([np.add, np.subtract])) for _ in range(1 + seed % 3)]
    for _ in range(2):
        parts = [np.arange(size, dtype=draws.choice(["<i8", "<i4", "<u4"])) for size in draws.sample((0, *SIZES), 3)]
        expected = parts
        for mask in drawn:
            expected = list(map(mask.operation, expected, keystream(mask.seed, parts), strict=True))
        masks.apply(drawn, parts)
        assert all(map(np.array_equal, parts, expected, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(SIZES)))
def test_over_several_rounds_the_leader_learns_the_means_and_otherwise_noise(seed):
    draws, normal = random.Random(seed), np.random.default_rng(seed).standard_normal
    weights = draws.sample(range(1, 999), 4)
    sites = Sites(weights)
    learner = {"classifier": SIZES[seed], "classifier.buffers": SIZES[-1 - seed]}
    sizes = {"model": sum(learner.values()), "other": draws.choice(SIZES[:3])}
    encoding = FixedPoint(sites.settings.privacy, {"model": sizes["model"]}, sizes, learner)
    maskers = [Masker(keyring, encoding) for keyring in sites.keyrings]
    cohorts = [sorted(draws.sample(range(4), size)) for size in (3, 4)]
    updates, hidden = {}, []

    for _ in range(2):
        asked = {"model": normal(sizes["model"], np.float32) / 4}
        answers = [{name: normal(size, np.float32) / 4 for name, size in sizes.items()} for _ in maskers]
        for site, masker in enumerate(maskers):
            updates[site] = encoding.update(answers[site], asked, spare=updates.get(site))
            masker.hold(b"the same request", updates[site])

        for is_opened in (False, True):
            cohort = draws.choice(cohorts)
            attempt = sites.attempt(cohort)
            total, plain = (np.zeros(encoding.size, np.float32) for _ in range(2))
            # By site and part: what still covers the update once the leader has removed all that it can.
            covers, own_masks = [], []
            for site in cohort:
                parts = encoding.parts(maskers[site].mask(attempt, 1, np.empty_like(total)))
                if is_opened:
                    own_masks.append(keystream(maskers[site].open(attempt), parts))
                    parts = list(map(np.subtract, parts, own_masks[-1], strict=True))
                for summed, part in zip(encoding.parts(total), parts, strict=True):
                    summed += part
                encoding.encode(updates[site], weights[site] / sum(weights[one] for one in cohort), plain)
                covers.append(list(map(np.subtract, parts, encoding.parts(plain), strict=True)))
            hidden += itertools.chain(*covers)
            hidden += map(sum, zip(*(covers[1:] if is_opened else covers), strict=True))
            # The pair masks cancel in the sum of an attempt. An own mask that was used again would repeat there.
            if is_opened:
                hidden += map(sum, zip(*own_masks, strict=True))

        assert encoding.count_terms(total) == len(cohort)
        for name, size in sizes.items():
            mean = np.average([answers[site][name] for site in cohort], 0, [weights[site] for site in cohort])
            assert np.abs(encoding.decode(name, total, asked, np.empty(size)) - mean).max() < 2 * STEP + 2**-23
    assert_noise(hidden)


def test_terms_before_training_are_noise_beyond_a_block_and_at_a_second_sum():
    keyrings = Sites().keyrings[:3]
    cards = [keyring.card for keyring in keyrings]
    sent = [
        [before_training.mask_term(np.ones(BLOCK_VALUES + 1), one.pair_masks(cards, number)) for one in keyrings]
        for number in (1, 2)
    ]
    assert all((before_training.sum_masked(terms) == 3).all() for terms in sent)
    assert_noise(itertools.chain(*sent))
