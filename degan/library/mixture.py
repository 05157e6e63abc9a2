"""A mixture of local generators: each worker trains alone and sends its generator once; all sample from the mixture.

A sample of a class comes from a worker that holds the class, in proportion to how many samples of it the worker has.
This is the baseline that joint training has to beat. It needs one message, and its size grows with the workers.

Invariant: until the last step a worker's training is that of the local mode. A worker whose generator has not arrived
by the deadline is left out, and with it the classes that it alone holds.
"""

from degan.algorithms import OnEnd, Received, Vectors


class Mixture(OnEnd):
    mixes_generators = True

    def give(self) -> Vectors:
        return {"ema": self.network("ema")}

    def finish(self, given: Received) -> None:
        self.gan.mix([given[worker]["ema"] for worker in given], [given.weights[worker] for worker in given])
