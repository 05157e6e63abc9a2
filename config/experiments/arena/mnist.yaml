# An arena task: MNIST at half its size, two digits for each worker; enough samples for a thousand workers.
name: arena-mnist
peers: 16
device: cpu
data: {name: mnist, root: data, download: true, split: {kind: shards, per_worker: 2}, batch_size: 16}
classifier: {name: mlp, hidden: 64, image_size: 14}
optimiser: {algorithm: sgd, lr: 0.1}
mode: {name: gossip, graph: {kind: ring}, local_steps: 10}
bus: {lease_s: 1}
run: {steps: 30, evaluate_samples: 2000}
