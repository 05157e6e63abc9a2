# MD-GAN: one generator against the discriminators of four workers, which swap them after each epoch.
# About a minute on scikit-learn's digits; no download.
name: digits-mdgan
peers: 4
data: {name: digits, split: {kind: iid}, batch_size: 32}
model: {name: mlp, latent: 16, hidden: 128, image_size: 16}
conditional: true
optimiser: {generator_lr: 1e-3, discriminator_lr: 1e-3, ema_decay: 0.99}
mode: {name: mdgan}
run: {steps: 1500, log_every: 50, evaluate_every: 500, evaluate_samples: 1000, snapshot_every: 500}
