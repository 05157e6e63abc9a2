# Eight workers, each with two or three of the ten digits, learn to classify all ten: every worker averages its weights
# with four neighbours on a random graph. No download. Alone (--set mode.name=local) the best one gets 40% right.
name: digits-gossip
seed: 1
peers: 8
data: {name: digits, split: {kind: shards, per_worker: 2}, batch_size: 16}
classifier: {name: mlp}
optimiser: {lr: 1e-3, betas: [0.9, 0.999]}
mode: {name: gossip, graph: {kind: regular, degree: 4}}
run: {steps: 600, log_every: 50, evaluate_every: 100, snapshot_every: 0, checkpoint_every: 300}
