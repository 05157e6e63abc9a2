"""A secure sum from outside: all that real workers write to their relay, beside the updates that they have trained."""

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from tests.chaos import captured
from tests.chaos.fleet import Fleet
from tests.chaos.secure_faults import opened, sent

ROUNDS, STEP = 3, 8 / 2**30
KEEPING = """
from pathlib import Path

import numpy as np

from degan.algorithms import OnRounds


class Keeping(OnRounds):
    def answer(self, asked):
        answer = super().answer(asked)
        if self.model.std():  # A rehearsal has constants.
            np.save(Path(__file__).with_name(f"{self.worker}-{self.t}.npy"), answer["model"])
        return answer
"""


@pytest.mark.slow
def test_no_answer_correlates_with_its_update_and_each_result_is_their_plain_mean(tmp_path):
    settings = ("privacy.secure_sum=3", "mode.local_steps=2", f"run.steps={ROUNDS}", "data.split.kind=dirichlet")
    options = {"mode": "keeping", "is_durable": True, "has_relay": True, "code": KEEPING, "pace": 1}
    with Fleet(tmp_path, 3, settings=settings, **options) as fleet:
        assert [one.end() for one in [fleet.start(number) for number in range(3)]] == [0] * 3
        written = captured.raw(fleet.nodes[0])
        # One before each round, and one after the last.
        models = [np.frombuffer(one.payload, "<f4") for one in sent(fleet, "model", 0)]
        weights = [card[1] for card in opened(fleet)[0]]
        assert len(models) == ROUNDS + 1 and len(set(weights)) == 3

        for round in range(1, ROUNDS + 1):
            answers = [np.load(tmp_path / f"{worker}-{round}.npy") for worker in range(3)]
            mean = np.average(np.array(answers, float), axis=0, weights=weights)
            assert (np.abs(models[round] - mean) <= 3 * STEP / 2 + np.spacing(np.abs(models[round]))).all()
            assert models[round][:8].tobytes() in written
            assert not any(answer[:8].tobytes() in written for answer in answers)

            for worker in (1, 2):
                update = answers[worker] - models[round - 1]
                (vector,), (seed,) = sent(fleet, "masked", worker, round), sent(fleet, "seed", worker, round)
                stream = Cipher(algorithms.AES(seed.fields["seed"]), modes.CTR(bytes(16))).encryptor()
                words = np.frombuffer(vector.payload, "<i4")
                for seen in (words, words - np.frombuffer(stream.update(bytes(words.nbytes)), "<i4")):
                    assert abs(np.corrcoef(seen[-update.size :], update)[0, 1]) < 6 / np.sqrt(update.size)
                    assert seen.std() == pytest.approx(2**32 / np.sqrt(12), rel=0.02)
    assert b"loss" not in written.replace(b"\xa4loss\xaenon_saturating", b"")
