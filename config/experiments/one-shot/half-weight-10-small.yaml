# The student has the real images of five classes; the teacher's classes have weight 10. Minutes on two cores.
name: one-shot-half-weight-10-small
seed: 1
peers: 2
data: {name: mnist, root: ~/data, split: {kind: classes, groups: [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]]}, batch_size: 64}
classifier: {name: resnet, depth: 8, width: 8, norm: batch, image_size: 16}
optimiser: {lr: 3.0e-3}
mode:
  name: one_shot
  students: [1]
  by: {kind: inversion, preset: small, jitter: 1}
  student:
    epochs: 10
    epoch_steps: 50
    batch: 64
    first_batches: 10
    new_batches: 2
    lr: 0.05
    drops: [7]
    augment: crop
    own_data: true
    class_weights: [10, 10, 10, 10, 10, 1, 1, 1, 1, 1]
run: {steps: 200, log_every: 50, evaluate_every: 200, evaluate_samples: 2000, snapshot_every: 0, checkpoint_every: 100}
