# Four laboratories hold two kinds of blood cells each, and train one generator of all eight. See `degan --docs gans`.
# Give the folder with train/CLASS/*.jpg and test/CLASS/*.jpg: --set data.root=DIR.
name: blood
peers: 4
data:
  name: folder
  root: ~/data/blood-cells
  split: {kind: classes, groups: [[0, 1], [2, 3], [4, 5], [6, 7]]}
  batch_size: 16
model: {name: projected, pixel_head: 2, class_gain: 10}
conditional: true
class_statistics: true
keep_local: [discriminator]
loss: hinge
regularisation: {reconstruction: 14, warm_start: 100}
optimiser: {generator_lr: 2e-3, discriminator_lr: 2e-3, betas: [0, 0.99], ema_decay: 0.99, schedule: late_linear}
mode: {name: partial_exchange}
run: {steps: 1500, snapshot_every: 250, evaluate_every: 1500, evaluate_samples: 1200, metrics: [utility], baseline: true}
