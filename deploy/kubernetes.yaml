# eight with 8 workers; written by `degan kubernetes`. This file has the run's secret.
apiVersion: v1
kind: Secret
metadata:
  name: eight
  labels: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
# Another run of this name must not replace the secret or the code of this one.
immutable: true
stringData:
  experiment.yaml: |
    name: eight
    seed: 1
    peers: ['rediss://eight-0.eight:6379', 'rediss://eight-1.eight:6379', 'rediss://eight-2.eight:6379',
      'rediss://eight-3.eight:6379', 'rediss://eight-4.eight:6379', 'rediss://eight-5.eight:6379',
      'rediss://eight-6.eight:6379', 'rediss://eight-7.eight:6379']
    connect_timeout_s: 3600.0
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
    security: {folder: null, secret: /etc/degan/experiment.secret, study: null, inputs: null}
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
  experiment.secret: |
    change-me
  redis.conf: |
    port 0
    tls-port 6379
    tls-cert-file /etc/degan/node.pem
    tls-key-file /etc/degan/node.pem
    tls-ca-cert-file /etc/degan/node.pem
    tls-auth-clients yes
    user default off resetpass
    user degan on #5b6ef7ec54104d988d4cce1a9fa5a6288079e1bbb5d255bf352566f729721793 ~* +@all -@admin -@scripting +client
    tcp-keepalive 60
    save ""
    appendonly no
    maxmemory-policy noeviction
    client-output-buffer-limit normal 64mb 32mb 5
  node.pem: |
    (the certificate and its key)
---
# Headless: the pod of worker 0 has the name eight-0.eight.
apiVersion: v1
kind: Service
metadata:
  name: eight
  labels: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
  ports:
    - {port: 6379, protocol: TCP}
---
# Only pods of this run reach its Redis servers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: eight
  labels: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
      ports:
        - {port: 6379, protocol: TCP}
---
# The index of a pod is the number of its worker. A pod that is lost is started again alone.
apiVersion: batch/v1
kind: Job
metadata:
  name: eight
  labels: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
spec:
  completions: 8
  parallelism: 8
  completionMode: Indexed
  backoffLimitPerIndex: 6
  podFailurePolicy:
    rules:
      # A pod that its node has lost is no failure of its worker.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: 'True'}
  template:
    metadata:
      labels: {app.kubernetes.io/name: degan, app.kubernetes.io/instance: eight}
    spec:
      subdomain: eight
      restartPolicy: Never
      # Two minutes to save, and one to stay for the others.
      terminationGracePeriodSeconds: 180
      # With those of the containers, these settings meet the Pod Security Standard "restricted".
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # A sidecar: it is ready before the worker, and ends after it.
        - name: redis
          image: redis:7
          restartPolicy: Always
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [redis-server, /etc/degan/redis.conf]
          volumeMounts:
            - {name: settings, mountPath: /etc/degan, readOnly: true}
          resources:
            requests: {"cpu": "100m", "memory": "512Mi"}
          ports:
            - containerPort: 6379
          startupProbe:
            tcpSocket: {port: 6379}
            periodSeconds: 1
            failureThreshold: 60
      containers:
        - name: worker
          image: registry/degan:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command:
            - sh
            - -c
            - |
              # The pod is asked to end, as when its node is drained. With 0 the Job would start no other in its place.
              trap 'asked=143; kill -TERM $!' TERM
              python -m degan.worker --config /etc/degan/experiment.yaml --out /runs/eight-c917e6be --resume latest & wait $!
              code=$?
              if [ $asked ]; then wait $!; fi
              # The others still read the worker's last messages from the Redis of this pod.
              trap '' TERM
              sleep 60
              exit ${asked:-$code}
          env:
            - {name: HOME, value: /runs}
            # The image may have no name for this user, and PyTorch asks for one.
            - {name: USER, value: degan}
            - {name: OMP_NUM_THREADS, value: '1'}
          resources:
            requests: {"cpu": "1000m", "memory": "2048Mi"}
          volumeMounts:
            - {name: settings, mountPath: /etc/degan, readOnly: true}
            - {name: claim-0, mountPath: /data}
            - {name: claim-1, mountPath: /runs}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: settings
          secret: {secretName: eight, defaultMode: 0444}
        - name: claim-0
          persistentVolumeClaim: {claimName: pictures}
        - name: claim-1
          persistentVolumeClaim: {claimName: runs}
        # Data loaders and NCCL need more than a container's 64 MB. Only what they use takes memory.
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: 8Gi}
