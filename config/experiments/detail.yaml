# One GAN for photos or scans with classes, with the networks of `degan new`. See `degan --docs gans`.
# Give the folder with one subfolder per class, or with train/CLASS/*.jpg: --set data.root=DIR
name: detail
peers: 1
data: {name: folder, root: ~/data/images, batch_size: 16}
recipe: photos
model: {name: projected, noise: true, depth: 2, fine_head: true, self_modulation: true}
conditional: true
loss: hinge
optimiser: {generator_lr: 1.6e-3, discriminator_lr: 1.1e-3, ema_decay: 0.99}
mode: {name: partial_exchange}
run: {steps: 1500, snapshot_every: 250, evaluate_every: 1500, metrics: [utility, dinov2]}
