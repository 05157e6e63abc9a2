name: listed
peers: 2
data: {name: folder, root: listed, split: {kind: iid}, batch_size: 4}
classifier: {name: logistic, image_size: 8}
mode: {name: federated, fraction: 1.0, local_steps: 2}
run: {steps: 100000, log_every: 2, evaluate_every: 2}
