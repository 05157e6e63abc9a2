# One teacher has all data; the images do not adapt to the student. Minutes on two cores.
name: one-shot-full-small
seed: 1
peers: 1
data: {name: mnist, root: ~/data, split: {kind: iid}, batch_size: 64}
classifier: {name: resnet, depth: 8, width: 8, norm: batch, image_size: 16}
optimiser: {lr: 3.0e-3}
mode:
  name: one_shot
  by: {kind: inversion, preset: small, compete: 0, jitter: 1}
  student:
    epochs: 10
    epoch_steps: 50
    batch: 64
    first_batches: 10
    new_batches: 2
    lr: 0.05
    drops: [7]
    augment: crop
run: {steps: 200, log_every: 50, evaluate_every: 200, evaluate_samples: 2000, snapshot_every: 0, checkpoint_every: 100}
