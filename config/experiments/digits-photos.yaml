# The recipe for photos on scikit-learn's digits, for `degan doctor`, which tries all of its parts on a GPU with it.
name: digits-photos
peers: 1
data: {name: digits, batch_size: 16}
recipe: photos
model: {name: projected, width: 32, image_size: 64}
conditional: true
regularisation: {frechet: 2}
mode: {name: partial_exchange}
run: {steps: 1000, snapshot_every: 250, evaluate_every: 1000}
