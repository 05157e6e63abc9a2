"""FedAvg: some workers train the shared model on their own data, and the mean of their models is the next one.

Invariant: the shared model is the weighted mean of the answers to the model before it. The weights of the answers that
arrived in time sum to 1, and a void round changes nothing.

Source: McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", AISTATS 2017,
algorithm 1. Departure: `local_steps` are batches, and not epochs.
"""

from degan.algorithms import OnRounds, Received, Vectors


class FedAvg(OnRounds, in_place=True):
    search_space = {"local_steps": [2, 10, 40]}

    def answer(self, asked: Vectors) -> Vectors:
        self.model = asked["model"]
        self.train()
        return {"model": self.model}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        return {"model": answers.mean("model")}
