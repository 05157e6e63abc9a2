# Four workers train one GAN on photos or scans with classes, without the fine head of `detail`. See `degan --docs gans`.
# Give the folder with one subfolder per class, or with train/CLASS/*.jpg: --set data.root=DIR
name: images
peers: 4
data: {name: folder, root: ~/data/images, batch_size: 16}
model: {name: projected, noise: true, depth: 2, class_gain: 10}
conditional: true
keep_local: [discriminator]
loss: hinge
regularisation: {reconstruction: 14, warm_start: 50}
optimiser: {generator_lr: 3e-3, discriminator_lr: 2e-3, betas: [0, 0.99], ema_decay: 0.99, schedule: late_linear}
mode: {name: partial_exchange, updates: alternating}
run: {steps: 1500, snapshot_every: 250, evaluate_every: 1500, metrics: [dinov2]}
