# Three of ten teachers are used in each update. Days without a GPU.
name: one-shot-iid-sample-3
seed: 1
peers: 10
data: {name: cifar10, root: ~/data, split: {kind: iid}, batch_size: 128}
classifier: {name: resnet, depth: 18, width: 64, norm: batch, image_size: 32}
optimiser: {lr: 1.0e-3}
mode:
  name: one_shot
  students: [0]
  teachers: {kind: sample, count: 3}
run: {steps: 4000, log_every: 50, evaluate_every: 1000, snapshot_every: 0, checkpoint_every: 1000}
