# LEAF's FEMNIST by gossip: 128 workers, each with different writers, and LEAF's network.
name: femnist-gossip
seed: 1
peers: 128
data: {name: femnist, root: ~/data/femnist, split: {kind: people}, batch_size: 16}
classifier: {name: cnn}
optimiser: {algorithm: sgd, lr: 0.05}
mode: {name: gossip, graph: {kind: regular, degree: 6}, local_steps: 10}
run: {steps: 1000, log_every: 10, evaluate_every: 100, snapshot_every: 0, checkpoint_every: 100}
