# Three workers, each with only some of scikit-learn's digits, train one generator of all ten. No download.
# In each step a worker sends a fifth of its generator, as 8-bit differences; its discriminator is never sent.
# At the end each worker measures its gain over training alone. See `degan --docs gans`.
name: digits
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
mode: {name: partial_exchange, parts: 5, slack: 2, codec: int8}
run:
  steps: 400
  evaluate_every: 400        # the utility trains a classifier, so it is measured only at the end
  evaluate_samples: 1000
  metrics: [utility]
  snapshot_every: 100
  measure_snapshots: true    # the learning curve
  baseline: true
