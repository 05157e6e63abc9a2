# FeGAN's 64-pixel DCGAN on class folders; one worker in ten is a straggler with half the local steps. The root is
# Tiny ImageNet's `train` folder, of which a tenth is held out: its `val` has no class folders.
name: tiny-imagenet-dcgan
seed: 1
peers: 10
data:
  name: folder
  root: ~/data/tiny-imagenet-200/train
  split: {kind: fegan}
  batch_size: 50
model: {name: dcgan, latent: 100, width: 64, image_size: 64}
loss: non_saturating
optimiser: {generator_lr: 2e-4, discriminator_lr: 2e-4, betas: [0.5, 0.999]}
mode:
  name: federated
  leaders: 3
  fraction: 0.4
  sampling: balanced
  weighting: kl
  scheme: exp
  local_steps: 30
  codec: float16
  stragglers: {fraction: 0.1, local_steps: half}
run: {steps: 400, log_every: 1, evaluate_every: 40, snapshot_every: 40}
