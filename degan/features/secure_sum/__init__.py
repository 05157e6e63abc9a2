"""The secure sum: a leader learns the weighted mean of a round's answers, but no single answer.

    attempt  the leader picks a cohort -> each member sends  share * update + own mask + pair masks
    open     all have arrived          -> each member sends the seed of its own mask, and forgets the update

If a vector is missing, nobody reveals a seed: the leader starts a new attempt with the members that have answered, and
the same updates get new masks.

| file | has |
| --- | --- |
| `fixed_point` | an answer as integers; no I/O |
| `masks` | cards, masks, and all that a site checks before it answers; no I/O |
| `aggregator` | the leader's sum; no I/O |
| `contract` | what `merge` gets, and the algorithms that are refused |
| `vectors` | the shared vectors, with the networks' counters |
| `sites` | the cards of the live workers |
| `member`, `leader` | the two sides of a round |
| `before_training` | the masked sum of `degan.core.runtime.sums` |
| `protocol` | assembles these for the rounds runner and the arena |

Invariants:

1. Pair seeds never leave a site.
2. A site opens only its newest attempt, so an update enters at most one sum.
3. A process answers a nonce once, and a restart changes every mask. Checkpoints hold no seeds.
4. Each site itself enforces the minimum number of sites.
5. Nothing falls back to plain updates: the layout has no such message, and the gate refuses it.
6. The order of the batches is secret, so a resume does not replay an update.

Sources: Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017, for the two
masks; Pasquini et al., "Eluding Secure Aggregation in Federated Learning via Model Inconsistency", CCS 2022, for masks
that depend on the model. Departure: no secret is shared; a dropout costs another upload instead. No cryptographer has
reviewed the protocol.
"""
