"""Workers whose shared weights differ come to align in the same round, whenever each has noticed it."""

import itertools

import numpy as np
import pytest

from peers.rules.contributions import Contributions
from peers.rules.weights import Sent, WeightRule
from peers.types import Slice


@pytest.mark.parametrize("slack", [1, 2, 3, 4])
def test_alignments_that_begin_in_different_rounds_meet(slack):
    for noticed_in in itertools.product(range(1, slack + 2), repeat=3):
        rules = [WeightRule(np.full(2, worker + 1.0)) for worker in range(3)]
        streams = [Contributions(rule, [Slice(0, 2)], is_relative=True) for rule in rules]
        labels, verdicts = {}, []
        for round in range(1, 8 * slack + 1):
            for rule, stream, first in zip(rules, streams, noticed_in, strict=True):
                if round > slack:
                    verdicts.append(stream.judge(round - slack, labels[round - slack]))
                    if verdicts[-1] is Sent.ALIGNMENT:
                        rule.shared[:] = 2
                if round == first:
                    stream.note_diverged([0])
            labels[round] = [stream.label(round, 1.0) for stream in streams]

        assert set(verdicts[-6 * slack :]) == {Sent.DIFFERENCES}, noticed_in
        assert all(rule.shared.tolist() == [2, 2] for rule in rules), noticed_in
