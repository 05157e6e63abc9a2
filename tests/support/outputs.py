"""The outputs of a learner's network."""


def outputs_of(learner, samples):
    """As an evaluator gets them, on the CPU."""
    return learner.measure(lambda network: network(samples.to(learner.device))).cpu()
