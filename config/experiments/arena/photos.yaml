# An arena task: the recipe of `photos` on four workers with two classes each. `--root` names a folder of eight classes.
name: arena-photos
peers: 4
device: cpu
data: {name: folder, root: data, split: {kind: classes, groups: [[0, 1], [2, 3], [4, 5], [6, 7]]}, batch_size: 16}
model: {name: projected}
conditional: true
loss: hinge
optimiser: {generator_lr: 2e-3, discriminator_lr: 2e-3, betas: [0, 0.99], ema_decay: 0.99}
mode: {name: gossip, graph: {kind: ring}, local_steps: 10}
bus: {lease_s: 1}
run: {steps: 40, evaluate_samples: 300, metrics: [fd_dinov2]}
