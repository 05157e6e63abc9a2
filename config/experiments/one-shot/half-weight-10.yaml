# The student has the real images of five classes; the teacher's classes have weight 10. Days without a GPU.
name: one-shot-half-weight-10
seed: 1
peers: 2
data: {name: cifar10, root: ~/data, split: {kind: classes, groups: [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]]}, batch_size: 128}
classifier: {name: resnet, depth: 18, width: 64, norm: batch, image_size: 32}
optimiser: {lr: 1.0e-3}
mode:
  name: one_shot
  students: [1]
  student: {own_data: true, class_weights: [10, 10, 10, 10, 10, 1, 1, 1, 1, 1]}
run: {steps: 10000, log_every: 50, evaluate_every: 1000, snapshot_every: 0, checkpoint_every: 1000}
