# One teacher has all data; the loss weights follow DeepInversion. Days without a GPU.
name: one-shot-full-paper
seed: 1
peers: 1
data: {name: cifar10, root: ~/data, split: {kind: iid}, batch_size: 128}
classifier: {name: resnet, depth: 18, width: 64, norm: batch, image_size: 32}
optimiser: {lr: 1.0e-3}
mode:
  name: one_shot
  by: {kind: inversion, preset: paper, compete: 0}
run: {steps: 20000, log_every: 50, evaluate_every: 1000, snapshot_every: 0, checkpoint_every: 1000}
