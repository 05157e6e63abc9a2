"""The labels that a script declares: when two sites agree, and what they tell each other."""

import numpy as np
import pytest

from degan.errors import UsageError
from degan.features.script.labels import describe_difference, label_facts
from degan.outgoing.fields import classify_hello

NAMES = ["cat", "dog", "eel"]


@pytest.mark.parametrize(
    "same", [tuple(NAMES), np.array(NAMES), {"eel": 2, "cat": np.int64(0), "dog": 1}, {1: "dog", 0: "cat", 2: "eel"}]
)
def test_the_form_of_the_labels_does_not_matter(same):
    assert label_facts(same) == label_facts(NAMES)


@pytest.mark.parametrize(
    ("ours", "theirs", "said"),
    [
        (NAMES, NAMES[::-1], "labels: the same 3 names there, but in another order"),
        (NAMES, {"cat": 0, "dog": 1, "eel": 3}, "labels: the same 3 names there, but in another order"),
        (NAMES, NAMES[:2], "labels: 3 names here, and 2 there"),
        (["a\nb", "c"], ["a", "b\nc"], "labels: other names there"),
        (NAMES, None, "labels: declared here, but not there"),
        ({"tags": NAMES, "words": {"a": 0}}, {"tags": NAMES, "words": {"b": 0}}, "labels['words']: other names"),
    ],
)
def test_a_difference_is_located(ours, theirs, said):
    assert describe_difference(label_facts(ours), label_facts(theirs), "there").startswith(said)
    assert describe_difference(label_facts(ours), label_facts(ours), "there") is None


@pytest.mark.parametrize("labels", [["Smith", "Jones"], {"patients": {"Smith": 0, "Jones": 1}}])
def test_the_names_stay_at_the_site_and_the_gate_knows_their_digests(labels):
    facts = label_facts(labels)
    assert "Smith" not in repr(facts)
    hello = {"agreed": facts, "checkpoints": [], "peer_info": {}}
    assert {kind for kind, _ in classify_hello(hello, ())} == {"hello"}


@pytest.mark.parametrize("labels", ["cat", 10, [], {}, {"cat", "dog"}, [object()], {"cat": "dog"}, {"tags": {"cat"}}])
def test_unusable_labels_are_refused(labels):
    with pytest.raises(UsageError, match="^labels"):
        label_facts(labels)
