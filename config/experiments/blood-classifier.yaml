# Four laboratories hold two kinds of blood cells each. One sum yields the classifier of their pooled images.
# Give the folder with train/CLASS/*.jpg and test/CLASS/*.jpg: --set data.root=DIR. See `degan --docs classifiers`.
name: blood-classifier
peers: 4
data:
  name: folder
  root: ~/data/blood-cells
  split: {kind: classes, groups: [[0, 1], [2, 3], [4, 5], [6, 7]]}
classifier: {name: pretrained, image_size: 64}
