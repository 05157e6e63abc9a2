name: script
seed: 1
peers: ['redis://127.0.0.1:33505/0', 'redis://127.0.0.1:40189/0']
connect_timeout_s: 15.0
device: auto
data:
  name: own
  root: null
  download: false
  split: {kind: own}
  batch_size: 32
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
classifier: {name: script}
keep_local: []
init_from: null
mode:
  name: federated
  leaders: null
  leader_trains: true
  standby: on_demand
  fraction: 1.0
  cohort: null
  sampling: uniform
  share_histograms: true
  local_steps: 1
  local_time_s: null
  order: generator_first
  weighting: size
  scheme: exp
  sign: divergent_less
  optimiser_state: keep
  quorum: 0.5
  deadline: {floor_s: 604800.0, ceiling_s: 604800.0}
  codec: raw
  reduce: mean
  byzantine: 1
  stragglers: {fraction: 0.0, local_steps: half}
  route: leader
bus: {lease_s: 30.0, replay_bytes: null, unbounded_backlog: 64, finish_timeout_s: 604800.0,
  keep_result_h: 72.0, stall_timeout_s: 604800.0, begin_with: 1, min_peers: 0, on_isolation: stop,
  norm_gate: 0.0, offences: 10, threads: null, share: 1.0, max_workers: null, divergence_limit: 30.0}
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
  evaluate_every: 0
  evaluate_samples: null
  evaluate_reals: 1024
  evaluate_batch_size: null
  metrics: []
  snapshot_every: 0
  keep_snapshots_mb: 500
  measure_snapshots: false
  checkpoint_every: 1
  keep_checkpoints: 3
  keep_best: false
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
script:
  arguments: []
  ranks: 1
  own_files: true
  sets_steps: true
  defaulted: [run.checkpoint_every, mode.weighting]
