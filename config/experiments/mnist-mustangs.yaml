# Mustangs: Lipizzaner whose cells sample a loss function for each batch. Hours.
name: mnist-mustangs
seed: 1
peers: 9
data: {name: mnist, root: ~/data, split: {kind: all}, batch_size: 100}
model: {name: mlp, latent: 64, hidden: 256, image_size: 28}
optimiser: {generator_lr: 2.0e-4, discriminator_lr: 2.0e-4, betas: [0.5, 0.999]}
mode:
  name: cellular
  batches: 0  # the whole shard
  skip: 1
  mustangs: batch
run: {steps: 200, log_every: 1, evaluate_every: 20, snapshot_every: 20}
