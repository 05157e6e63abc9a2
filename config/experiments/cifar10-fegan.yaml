# FeGAN on CIFAR-10 in colour. A folder with one subfolder per class also works: data.name=folder, data.root=FOLDER.
name: cifar10-fegan
seed: 1
peers: 8
data: {name: cifar10, root: ~/data, split: {kind: fegan, ramp: 10}, batch_size: 50}
model: {name: lsgan, latent: 100, image_size: 32}
loss: least_squares
optimiser: {generator_lr: 2e-4, discriminator_lr: 2e-4, betas: [0.5, 0.999]}
mode: {name: federated, leaders: 3, fraction: 0.5, sampling: balanced, weighting: kl, scheme: exp, local_steps: 30}
run: {steps: 400, log_every: 1, evaluate_every: 40, snapshot_every: 40}
