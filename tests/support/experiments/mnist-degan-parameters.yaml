# The layout of mnist-degan, with an exchange of weights.
name: mnist-degan
seed: 1
peers: 4
data:
  name: mnist
  root: ~/data
  split: {kind: classes, groups: [[0, 2, 4, 6, 8], [1, 3, 5, 7, 9]]}
  batch_size: 32
model: {name: degan, latent: 100}
loss: non_saturating
optimiser: {generator_lr: 4e-4, discriminator_lr: 2e-4, betas: [0.5, 0.999]}
mode: {name: partial_exchange, exchange: parameters, parts: 5, slack: 2, codec: int8}
run: {steps: 10000, evaluate_every: 200, snapshot_every: 500}
