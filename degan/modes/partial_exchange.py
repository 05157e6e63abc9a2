"""Partial exchange (DEGAN, Ako): every worker trains its own replica, and one part is exchanged in each step.

The class below only chooses what is exchanged. The algorithm is in these files:

    peers/rules/gradients.py, weights.py    what is sent, and how received parts are applied; start here
    peers/exchange/exchange.py, bound.py    one round (`Exchange.exchange`), and its wait under the SSP bound
    degan/core/runtime/partial_exchange/runner.py     `combine_in_place` and `agree_in_place`, which call that round

`exchange: gradients`

    gradient of step t -> push into the window -> publish part t mod p -> wait under the SSP bound
    -> collect the peers' windows -> Adam on (own + collected), as mean or sum -> EMA of G

With `own: delayed` or `lookahead`, Adam gets the mean of all workers' parts of step t - slack instead. `lookahead`
takes the gradient of step t after a trial step with this worker's unapplied gradients (`peers.rules.gradients`).

`exchange: parameters`

    gradient of step t -> Adam on it -> publish part t mod p of the weights -> wait under the SSP bound
    -> move the part of step t - slack to the average of what all workers published in it -> EMA of G

Invariants: replicas start from the same weights; each gradient of each worker reaches each
live peer exactly once, at most p - 1 + slack steps late (with slack null, without a bound). With one worker
the mode equals the local mode. With parts 1, slack 0, the raw codec and the mean the mode equals one process
that averages the workers' gradients (or their weights), bitwise. Under a bound all workers wait for all at an
evaluation, but a checkpoint is no barrier: each saves its own parts in flight. With slack null no worker waits, and a
run that is resumed as a whole loses the gradients in flight. Parameter exchange is bitwise reproducible under any
slack, and after the last step all workers have the same weights.

With `updates: alternating` a step is two local steps and one round: the discriminator's gradient is applied, then
the generator's, taken against the updated discriminator, and then the weights of both are exchanged. With
`exchange: gradients` the generator's gradient would have to wait for the discriminators' exchange. So `own: lookahead`
takes it after a trial step of the discriminator with this worker's gradient, and both gradients are sent in one round.
A local discriminator waits for no exchange, so it alternates under any `own`, and may take several steps.

Sources: Faezi, Bijani, Dolati, "DEGAN", Neurocomputing 419 (2021); Watcharapichat et al., "Ako",
SoCC 2016; Ho et al., NIPS 2013. Departures from the released DEGAN code: common initial weights,
all parameters trained, mean over the members as default, a bound on staleness, nothing lost.
"""

from degan.algorithms import OnAll


class PartialExchange(OnAll, zero_copy=True):
    """Each worker trains its own replica; its gradients or weights are averaged with the others'."""

    exchange: str

    def step(self) -> None:
        if self.exchange == "gradients":
            self.combine_in_place()
        else:
            self.train()
            self.agree_in_place()
