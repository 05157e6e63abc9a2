"""Sites learn which of their digests are equal, and nothing else."""

import json
from types import SimpleNamespace

import pytest

from degan.features.script import blind_comparison
from degan.features.script.blind_comparison import DIFFERENT, MAX_ANSWERS, BlindComparison


@pytest.fixture
def posts(monkeypatch):
    posts = {}

    def post(self, bus, fields):
        posts[bus.worker] = json.loads(json.dumps(fields))
        return True

    monkeypatch.setattr(blind_comparison.Noticeboard, "post", post)
    monkeypatch.setattr(
        blind_comparison.Noticeboard, "read", lambda self, bus: {n: one for n, one in posts.items() if n != bus.worker}
    )
    return posts


def step(site, worker, digests):
    return site.end_step(SimpleNamespace(worker=worker, incarnation="a"), digests, is_last=False)


def test_sites_find_the_digests_that_differ_without_posting_anything_that_recurs(posts):
    digests = [["same", "first", "changed"], ["same", "second", ""], ["same", "first", "changed"]]
    sites = [BlindComparison() for _ in digests]
    for _ in range(3):
        results = [step(site, worker, digests[worker]) for worker, site in enumerate(sites)]
    assert results[0] == {1: ["same", DIFFERENT, ""], 2: digests[0]}
    assert results[1] == dict.fromkeys((0, 2), ["same", DIFFERENT, ""])

    points = [point for post in posts.values() for point in post["points"] if point]
    assert len(set(points)) == 8 and not any(word in json.dumps(posts) for word in ("same", "first", "second"))


def test_a_peer_can_test_only_a_few_guesses(posts):
    site, answered = BlindComparison(), 0
    for guess in range(MAX_ANSWERS + 3):
        step(BlindComparison(), 1, [str(guess)])
        step(site, 0, ["secret"])
        answered += len(posts[0]["answers"])
    assert answered == MAX_ANSWERS


@pytest.mark.parametrize("post", [{}, {"points": 3}, {"points": ["zz"]}, {"points": ["00" * 32]}, {"points": [1, 2]}])
def test_an_invalid_post_is_no_result(posts, post):
    posts[1] = post
    assert step(BlindComparison(), 0, ["digest"]) == {}
