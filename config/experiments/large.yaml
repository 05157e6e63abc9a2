# One GAN for photos or scans of 128 pixels with classes, in two stages, by the recipe of `degan new`. See `degan --docs gans`.
# Give the folder with one subfolder per class, or with train/CLASS/*.jpg: --set data.root=DIR
name: large
peers: 1
data: {name: folder, root: ~/data/images, batch_size: 4}
recipe: photos
model: {name: projected, image_size: 128}
conditional: true
mode: {name: partial_exchange}
run: {steps: 2400, snapshot_every: 400, evaluate_every: 2400, metrics: [utility, dinov2]}
