# FL-GAN, FeGAN's baseline: federated averaging of both networks, on four workers with uneven classes.
# About a minute on scikit-learn's digits; no download.
name: digits-flgan
peers: 4
data: {name: digits, split: {kind: dirichlet, alpha: 1.0}, batch_size: 32}
model: {name: mlp, latent: 16, hidden: 128, image_size: 16}
conditional: true
optimiser: {generator_lr: 1e-3, discriminator_lr: 1e-3, ema_decay: 0.99}
mode: {name: flgan}
run: {steps: 120, log_every: 4, evaluate_every: 40, evaluate_samples: 1000, snapshot_every: 40}
