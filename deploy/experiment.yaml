name: eight
seed: 1
peers: 8
connect_timeout_s: 30.0
device: auto
capture: auto
settings_format: 2
data:
  name: mnist
  root: /data
  download: true
  split: {kind: iid}
  batch_size: 32
  flip: false
  num_workers: null
  prefetch_factor: null
  classes: []
  channels: null
  size: null
  fit: crop
  aspect: null
  window: null
  plane: null
  per_site: []
  extra_images: []
  exclude: []
  skip_unreadable: false
  archives: null
  zip_encoding: null
  masks: null
  part_folders: null
  label_file: null
  file_column: null
  label_column: null
  part_column: null
  group_by: null
  label_map: {}
  validation: 0.0
  train_on_all: false
  folds: null
  fold: null
  earlier_runs: []
model:
  name: dcgan
  latent: 64
  width: 32
  image_size: 32
  grown_from: []
conditional: false
class_statistics: false
keep_local: []
init_from: null
loss: non_saturating
discriminator_steps: 1
regularisation:
  r1_gamma: 0.0
  r1_every: 0
  gradient_penalty: 10.0
  weight_clip: 0.0
  spectral_norm: false
  augment: []
  augment_target: 0.0
  reconstruction: 0.0
  reconstruction_fades_after: 0
  frechet: 0.0
  warm_start: 0
optimiser:
  algorithm: adam
  lr: 0.001
  generator_lr: 0.0004
  discriminator_lr: 0.0002
  betas: [0.5, 0.999]
  ema_decay: 0.999
  ema_ramp: 0.0
  decay_after: 0
  schedule: null
  warm_up: 0
  clip: 0.0
  mixed_precision: false
  accumulate: 1
  weight_decay: null
  momentum: 0.0
  lr_scale: 1.0
  refresh_every: 10
  refresh_delay: 0
mode: {name: partial_exchange, parts: 5, slack: 2, codec: int8, topk_fraction: 0.01,
  rounding: nearest, exchange: parameters, own: immediate, reduce: mean, byzantine: 1,
  updates: simultaneous, route: direct, local_time_s: null, lookahead_scale: 1.0}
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
  steps: 5000
  minutes: null
  epochs: null
  target: null
  log_every: 10
  log: []
  evaluate_every: 500
  evaluate_samples: null
  evaluate_reals: 1024
  evaluate_batch_size: null
  metrics: []
  snapshot_every: 500
  keep_snapshots_mb: 500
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
