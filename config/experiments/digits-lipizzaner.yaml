# Lipizzaner: four GANs coevolve on a grid, with an epoch in each generation.
# About a minute on scikit-learn's digits; no download.
name: digits-lipizzaner
peers: 4
data: {name: digits, split: {kind: all}, batch_size: 32}
model: {name: mlp, latent: 16, hidden: 128, image_size: 16}
optimiser: {generator_lr: 1e-3, discriminator_lr: 2e-3, ema_decay: 0.99}
mode: {name: lipizzaner, mixture: {when: end, generations: 100}}
run: {steps: 60, log_every: 2, evaluate_every: 20, evaluate_samples: 1000, snapshot_every: 20}
