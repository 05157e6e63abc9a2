# One GAN for photos or scans of 128 pixels with classes, in two stages, by the recipe of `degan new`. See `degan --docs gans`.
# Give the folder with one subfolder per class, or with train/CLASS/*.jpg: --set data.root=DIR
name: large
peers: 1
data: {name: folder, root: ~/data/images, batch_size: 4}
recipe: photos
recipe_version: 2
model: {name: projected, image_size: 128, noise: true, depth: 2, fine_head: true, self_modulation: true, lean: true}
conditional: true
loss: hinge
optimiser: {ema_decay: 0.99}
mode: {name: partial_exchange}
run: {steps: 2400, snapshot_every: 400, evaluate_every: 2400, metrics: [utility, dinov2]}
