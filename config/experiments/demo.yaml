# Three workers, each with only some of scikit-learn's digits; together they learn all ten. No download.
# In each step a worker sends a fifth of its weights, as 8-bit differences: a twentieth of the bytes of a full
# exchange. The networks are class-conditional, and the discriminator's few samples are augmented with random shifts, so
# that it cannot memorise them.
name: demo
seed: 1
peers: 3
data:
  name: digits
  split: {kind: classes, groups: [[0, 1, 2, 3], [4, 5, 6], [7, 8, 9]]}
  batch_size: 32
model: {name: dcgan, latent: 64, width: 12, image_size: 32}
conditional: true
optimiser: {generator_lr: 4e-4, discriminator_lr: 1e-4}
regularisation: {augment: [translation], r1_gamma: 0.1, r1_every: 4}
mode: {name: partial_exchange, exchange: parameters, parts: 5, slack: 2, codec: int8}
run: {steps: 1500, evaluate_every: 250, evaluate_samples: 1000, snapshot_every: 125}
