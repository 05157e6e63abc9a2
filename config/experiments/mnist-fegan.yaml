# FeGAN on MNIST near its paper's setup: LSGAN, batches of 50, 30 local steps; the workers' classes and sample counts
# differ. The paper samples 5% of 42 workers per round; this file samples half of eight workers on one machine.
name: mnist-fegan
seed: 1
peers: 8
data: {name: mnist, root: ~/data, split: {kind: fegan, ramp: 10}, batch_size: 50}
model: {name: lsgan, latent: 100, image_size: 32}
loss: least_squares
optimiser: {generator_lr: 2e-4, discriminator_lr: 2e-4, betas: [0.5, 0.999]}
mode:
  name: federated
  leaders: 3
  fraction: 0.5
  sampling: balanced
  weighting: kl
  scheme: exp
  local_steps: 30
run: {steps: 200, log_every: 1, evaluate_every: 20, snapshot_every: 40}
