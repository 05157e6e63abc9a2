name: drawings
seed: 1
peers: ['redis://127.0.0.1:34471/0', 'redis://127.0.0.1:33729/0']
connect_timeout_s: 30.0
device: auto
recipe: drawings
recipe_version: 4
recipe_exchange: shared_gradient_parts
recipe_minutes: 9.47
recipe_steps: 20564
fitted: [class_statistics, keep_local, loss, mode.batches, mode.codec, mode.exchange,
  mode.fraction, mode.local_steps, mode.lookahead_scale, mode.own, mode.own_classes,
  mode.parts, mode.slack, mode.updates, model.class_gain, model.class_gain_fades_after,
  model.depth, model.fine_head, model.min_width, model.noise, model.scales, model.self_modulation,
  model.two_stages, optimiser.algorithm, optimiser.betas, optimiser.decay_after, optimiser.discriminator_lr,
  optimiser.ema_decay, optimiser.ema_ramp, optimiser.generator_lr, optimiser.refresh_delay,
  optimiser.schedule, regularisation.augment_target, regularisation.reconstruction,
  regularisation.reconstruction_fades_after, regularisation.spectral_norm, regularisation.warm_start,
  run.minutes, run.steps]
data:
  name: folder
  root: images
  download: false
  split: {kind: iid}
  batch_size: 10
  flip: false
  num_workers: null
  prefetch_factor: null
  classes: [cats, dogs]
  channels: 3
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
  validation: 0.1
  train_on_all: false
  folds: null
  fold: null
  earlier_runs: []
model: {name: dcgan, latent: 8, width: 4, image_size: 32}
conditional: true
class_statistics: false
keep_local: []
init_from: null
loss: hinge
discriminator_steps: 1
regularisation:
  r1_gamma: 0.0
  r1_every: 0
  gradient_penalty: 10.0
  weight_clip: 0.0
  spectral_norm: true
  augment: [translation]
  augment_target: 0.0
  reconstruction: 14.0
  reconstruction_fades_after: 0
  warm_start: 100
optimiser:
  algorithm: adam
  lr: 0.001
  generator_lr: 0.003
  discriminator_lr: 0.003
  betas: [0.0, 0.9]
  ema_decay: 0.9995
  ema_ramp: 0.04
  decay_after: 200
  schedule: late_linear
  warm_up: 0
  clip: 0.0
  mixed_precision: false
  accumulate: 1
  weight_decay: null
  momentum: 0.0
  lr_scale: 1.0
  refresh_delay: 0
mode: {name: partial_exchange, parts: 2, slack: 1, codec: int8, topk_fraction: 0.01,
  rounding: nearest, exchange: gradients, own: lookahead, reduce: mean, byzantine: 1,
  updates: alternating, route: direct, local_time_s: null, lookahead_scale: 0.71}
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
  steps: 1000000000
  minutes: 9.47
  epochs: null
  target: null
  log_every: 2
  log: []
  evaluate_every: 0
  evaluate_samples: null
  evaluate_reals: 1024
  evaluate_batch_size: null
  metrics: []
  snapshot_every: 2285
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
