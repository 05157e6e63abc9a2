# Lipizzaner: four GANs coevolve on a grid. A generation has 600 batches, as the paper's epoch of MNIST.
# About a minute on scikit-learn's digits; no download.
name: digits-lipizzaner
peers: 4
data: {name: digits, split: {kind: all}, batch_size: 32}
model: {name: mlp, latent: 16, hidden: 128, image_size: 16}
conditional: true
optimiser: {generator_lr: 5e-4, discriminator_lr: 2e-3, ema_decay: 0.99}
mode: {name: lipizzaner, batches: 600, slack: 0, mixture: {generations: 100}}
run: {steps: 6, log_every: 1, evaluate_every: 2, evaluate_samples: 1000, snapshot_every: 2}
