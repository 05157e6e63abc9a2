"""The answers that a leader gathers."""

from peers.rounds.rounds import AwaitedAnswers


def gather(rounds, round, senders, timeout_s, add=lambda answer: None, **more):
    """The answers of a round by sender, in worker order; `more` has further fields of `AwaitedAnswers`."""
    answers = rounds.gather(AwaitedAnswers("result", round, senders, timeout_s, **more), add)
    rounds.messages.close_round("result", round)
    return dict(sorted(answers.items()))
