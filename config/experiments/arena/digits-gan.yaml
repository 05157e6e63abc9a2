# An arena task: a GAN of scikit-learn's digits, on four workers with uneven shares.
name: arena-digits-gan
peers: 4
device: cpu
data: {name: digits, split: {kind: dirichlet, alpha: 0.3, min_samples: 32}, batch_size: 32}
model: {name: mlp, latent: 16, hidden: 64, image_size: 8}
optimiser: {generator_lr: 1e-3, discriminator_lr: 1e-3}
mode: {name: gossip, graph: {kind: ring}, local_steps: 10}
bus: {lease_s: 1}
run: {steps: 100, evaluate_samples: 500}
