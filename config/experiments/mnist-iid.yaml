# MNIST split at random among three workers.
name: mnist-iid
seed: 1
peers: 3
data: {name: mnist, root: ~/data, split: {kind: iid}, batch_size: 32}
model: {name: dcgan, latent: 64, width: 32, image_size: 32}
loss: non_saturating
optimiser: {generator_lr: 4e-4, discriminator_lr: 2e-4, betas: [0.5, 0.999]}
mode: {name: partial_exchange, exchange: parameters, parts: 5, slack: 2, codec: int8}
run: {steps: 5000, evaluate_every: 500, snapshot_every: 500}
