# Ten workers with one digit each publish a small GAN once; worker 0 trains a classifier on all GANs' samples. Minutes.
name: one-shot-classes-small
seed: 1
peers: 10
data:
  name: mnist
  root: ~/data
  split: {kind: classes, groups: [[0], [1], [2], [3], [4], [5], [6], [7], [8], [9]]}
  batch_size: 32
classifier: {name: resnet, depth: 8, width: 8, norm: batch, image_size: 16}
optimiser: {lr: 1.0e-3, generator_lr: 5.0e-4, discriminator_lr: 5.0e-4}
mode:
  name: one_shot
  students: [0]
  by: {kind: generators}
  student: {epochs: 6, epoch_steps: 100, batch: 64, first_batches: 60, new_batches: 20, lr: 0.05, drops: [4], augment: crop}
run: {steps: 1000, log_every: 100, evaluate_every: 1000, evaluate_samples: 1000, snapshot_every: 0, checkpoint_every: 500}
