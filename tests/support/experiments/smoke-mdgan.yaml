# Seconds, no download: MD-GAN with three workers on scikit-learn's digits; they swap discriminators every
# quarter of an epoch (7 rounds).
name: smoke-mdgan
seed: 1
peers: 3
data: {name: digits, split: {kind: iid}, batch_size: 16}
model: {name: mlp, latent: 16, hidden: 64, image_size: 16}
mode: {name: multi_discriminator, swap_every: 0.25, state_every: 20}
run: {steps: 60, log_every: 10, evaluate_every: 30, evaluate_samples: 256, snapshot_every: 30}
