name: listed
seed: 1
peers: ['redis://127.0.0.1:42775/0', 'redis://127.0.0.1:44597/0']
connect_timeout_s: 30.0
device: auto
data:
  name: folder
  root: listed
  download: false
  split: {kind: iid}
  batch_size: 4
  flip: false
  num_workers: null
  prefetch_factor: null
  classes: []
  channels: null
  size: null
  window: null
  plane: null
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
classifier: {name: logistic, image_size: 8}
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
  warm_start: 0
optimiser:
  algorithm: adam
  lr: 0.001
  generator_lr: 0.0002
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
  refresh_delay: 0
mode:
  name: federated
  leaders: null
  leader_trains: true
  standby: on_demand
  fraction: 1.0
  cohort: null
  sampling: uniform
  share_histograms: true
  local_steps: 2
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
  steps: 100000
  minutes: null
  epochs: null
  target: null
  log_every: 2
  log: []
  evaluate_every: 2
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
