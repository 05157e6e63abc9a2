"""The interface of a learner, and its common part: networks as flat vectors, gradients, and their guard."""
