# `make demo`: partial gradient exchange under SSP. Three workers, each with only some of scikit-learn's digits, train one
# generator of all ten. No download. In each step a worker publishes a quarter of its generator's gradient in 8 bits, and
# applies the parts of the step before; its discriminator is never sent.
name: digits-gradients
peers: 3
data:
  name: digits
  split: {kind: classes, groups: [[0, 1, 2, 3], [4, 5, 6], [7, 8, 9]]}
  batch_size: 32
model: {name: dcgan, latent: 32, width: 12, image_size: 32}
conditional: true
class_statistics: true
keep_local: [discriminator]
loss: hinge
regularisation: {reconstruction: 20, warm_start: 100, spectral_norm: true}
optimiser: {generator_lr: 2e-3, discriminator_lr: 2e-3, betas: [0, 0.99], ema_decay: 0.99, schedule: linear}
mode: {name: partial_exchange, exchange: gradients, own: lookahead, parts: 4, slack: 1, codec: int8}
run: {steps: 500, evaluate_every: 250, evaluate_samples: 1000, snapshot_every: 125}
