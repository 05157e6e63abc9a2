# Film recommendations by gossip: 128 workers, each with different users.
name: movielens-gossip
seed: 1
peers: 128
data: {name: movielens, root: ~/data/ml-latest-small, split: {kind: people}, batch_size: 16}
classifier: {name: matrix_factorisation, factors: 20}
optimiser: {algorithm: sgd, lr: 0.1}
mode: {name: gossip, graph: {kind: regular, degree: 6}, local_steps: 10}
run: {steps: 1000, log_every: 50, evaluate_every: 100, snapshot_every: 0, checkpoint_every: 100}
