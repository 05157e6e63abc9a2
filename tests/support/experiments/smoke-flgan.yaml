# Seconds, no download: federated averaging with four workers on scikit-learn's digits and a small MLP.
name: smoke-flgan
seed: 1
peers: 4
data: {name: digits, split: {kind: fegan, ramp: 10}, batch_size: 8}
model: {name: mlp, latent: 16, hidden: 64, image_size: 16}
mode: {name: federated, leaders: 2, fraction: 0.5, sampling: uniform, weighting: size, local_steps: 5}
run: {steps: 30, log_every: 1, evaluate_every: 15, evaluate_samples: 256, snapshot_every: 15}
