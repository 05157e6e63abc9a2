# An arena task: ten workers, each with two or three of scikit-learn's digits, and SGD as in the papers.
name: arena-digits
peers: 10
device: cpu
data: {name: digits, split: {kind: shards, per_worker: 2}, batch_size: 8}
classifier: {name: mlp, hidden: 64, image_size: 8}
optimiser: {algorithm: sgd, lr: 0.3}
mode: {name: gossip, graph: {kind: ring}, local_steps: 10}
bus: {lease_s: 1}
run: {steps: 20}
