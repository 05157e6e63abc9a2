# One GAN for photos or scans with classes, by the recipe of `degan new`. See `degan --docs gans`.
# Give the folder with one subfolder per class, or with train/CLASS/*.jpg: --set data.root=DIR
name: detail
peers: 1
data: {name: folder, root: ~/data/images, batch_size: 16}
recipe: photos
model: {name: projected}
conditional: true
mode: {name: partial_exchange}
run: {steps: 1500, snapshot_every: 250, evaluate_every: 1500, metrics: [utility, dinov2]}
