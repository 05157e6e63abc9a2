name: a
seed: 1
peers: 4
connect_timeout_s: 30.0
device: auto
recipe: photos
recipe_version: 2
fitted: [class_statistics, keep_local, mode.batches, mode.codec, mode.exchange, mode.fraction,
  mode.local_steps, mode.lookahead_scale, mode.own, mode.own_classes, mode.parts,
  mode.slack, mode.updates, model.class_gain, model.min_width, model.pixel_head, model.scales,
  model.two_stages, optimiser.betas, optimiser.discriminator_lr, optimiser.generator_lr,
  optimiser.lr_scale, optimiser.schedule, regularisation.reconstruction, regularisation.warm_start]
data:
  name: mnist
  root: null
  download: false
  split: {kind: iid}
  batch_size: 4
  num_workers: null
  prefetch_factor: null
  classes: []
  channels: null
  size: null
  window: null
  plane: null
  extra_images: []
  exclude: []
  masks: null
  part_folders: null
  label_file: null
  file_column: null
  label_column: null
  part_column: null
  group_by: null
  label_map: {}
  validation: 0.1
  folds: null
  fold: null
  earlier_runs: []
model: {name: projected, latent: 64, width: 16, head_width: 64, image_size: 32, features: timm/resnet18.a1_in1k,
  pixel_head: 0, fine_head: true, class_gain: 10.0, noise: true, self_modulation: true,
  min_width: 8, depth: 2, scales: 3, lean: true, two_stages: false}
conditional: true
class_statistics: false
keep_local: [discriminator]
init_from: null
loss: hinge
discriminator_steps: 1
regularisation:
  r1_gamma: 0.0
  r1_every: 0
  gradient_penalty: 10.0
  weight_clip: 0.0
  spectral_norm: false
  augment: []
  reconstruction: 7.0
  warm_start: 50
optimiser:
  algorithm: adam
  lr: 0.001
  generator_lr: 0.0016
  discriminator_lr: 0.0011
  betas: [0.0, 0.99]
  ema_decay: 0.99
  schedule: late_linear
  warm_up: 0
  clip: 0.0
  mixed_precision: false
  accumulate: 1
  weight_decay: null
  momentum: 0.0
  lr_scale: 1.0
mode:
  name: federated
  leaders: null
  leader_trains: true
  standby: on_demand
  fraction: 1.0
  cohort: null
  sampling: uniform
  share_histograms: true
  local_steps: 20
  local_time_s: null
  order: generator_first
  weighting: size
  scheme: exp
  sign: divergent_less
  optimiser_state: keep
  quorum: 0.5
  deadline: {floor_s: 10.0, ceiling_s: 300.0}
  codec: raw
  reduce: mean
  byzantine: 1
  stragglers: {fraction: 0.0, local_steps: half}
  route: leader
bus: {lease_s: 30.0, replay_bytes: null, unbounded_backlog: 64, finish_timeout_s: 60.0,
  keep_result_h: 72.0, stall_timeout_s: 600.0, begin_with: null, min_peers: 0, on_isolation: stop,
  norm_gate: 10.0, offences: 10, threads: null, share: 1.0, max_workers: null, divergence_limit: 30.0}
security: {folder: null, study: null, inputs: null}
privacy:
  secure_sum: null
  change_range: 8.0
  value_range: 1073741824.0
  identities: []
  epsilon: null
  delta: 1.0e-05
  budget: null
  colluders: null
  tick_s: 0.2
run:
  steps: 2000
  minutes: null
  epochs: null
  target: null
  log_every: 10
  log: []
  evaluate_every: 500
  evaluate_samples: null
  evaluate_batch_size: null
  metrics: [utility, dinov2]
  snapshot_every: 500
  measure_snapshots: false
  checkpoint_every: null
  keep_checkpoints: 3
  keep_best: true
  patience: null
  record: false
  baseline: false
  personal: false
  share_verdict: false
  share_curves: false
  share_classes: false
  test_sites: []
  evaluate_only: false
  cross_test: false
  share_lone_model: true
