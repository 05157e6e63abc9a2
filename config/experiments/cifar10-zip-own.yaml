# Zip-DL with noise for the worker's own weights as well.
# The setup of the decentralizepy papers: 128 workers, each with two shards of the label-sorted data, 10,000 steps.
name: cifar10-zip-own
seed: 1
peers: 128
data: {name: cifar10, root: ~/data, split: {kind: shards, per_worker: 2}, batch_size: 32}
classifier: {name: gn_lenet, image_size: 32}
optimiser: {algorithm: sgd, lr: 0.05}
mode: {name: gossip, graph: {kind: regular, degree: 6}, local_steps: 3, noise: {kind: zip, std: 0.0141, own_noise: true}}
run: {steps: 10000, log_every: 50, evaluate_every: 1000, snapshot_every: 0, checkpoint_every: 1000}
