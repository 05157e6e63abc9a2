# MD-GAN close to its paper's setup: ten workers with a tenth of MNIST each, one generator, discriminators that are
# swapped every epoch (600 rounds). The paper runs 50,000 updates (--set run.steps=50000) with batches of 10 and of
# 100 (--set data.batch_size=100), and with k of 1 and of log N; it does not state all architectures and learning rates.
name: mnist-mdgan
seed: 1
peers: 10
data: {name: mnist, root: ~/data, split: {kind: iid}, batch_size: 10}
model: {name: degan, latent: 100}
loss: non_saturating
optimiser: {generator_lr: 2e-4, discriminator_lr: 2e-4, betas: [0.5, 0.999]}
mode: {name: multi_discriminator, batches: log, discriminator_steps: 1, swap_every: 1, state_every: 500, codec: float16}
run: {steps: 10000, log_every: 50, evaluate_every: 1000, snapshot_every: 1000}
