# DEGAN: four workers with the even or the odd digits exchange parts of their gradients.
# About a minute on scikit-learn's digits; no download.
name: digits-degan
peers: 4
data: {name: digits, split: {kind: classes, groups: [[0, 2, 4, 6, 8], [1, 3, 5, 7, 9]]}, batch_size: 32}
model: {name: mlp, latent: 16, hidden: 128, image_size: 16}
conditional: true
optimiser: {generator_lr: 5e-4, discriminator_lr: 1e-3, ema_decay: 0.99}
mode: {name: degan, parts: 2, slack: 1}
run: {steps: 1500, log_every: 50, evaluate_every: 500, evaluate_samples: 1000, snapshot_every: 500}
