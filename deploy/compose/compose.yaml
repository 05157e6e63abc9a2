# eight with 8 workers, each with a Redis of its own; written by `degan compose`.
name: eight

x-redis: &redis
  image: redis:7
  command: [redis-server, /run/secrets/redis.conf]
  user: '1000:1000'
  secrets: [redis.conf, node.pem]
  restart: unless-stopped
  healthcheck:
    # Without its password a server that is up answers NOAUTH.
    test:
      - CMD-SHELL
      - cd /run/secrets && redis-cli --tls --cert node.pem --key node.pem --cacert node.pem ping 2>&1 | grep -q NOAUTH
    interval: 2s
    timeout: 3s
    retries: 30

x-worker: &worker
  image: degan-eight
  user: '1000:1000'
  secrets: [experiment.yaml, experiment.secret]
  volumes:
    - ./runs:/runs
    - /pictures:/data:ro
  # Data loaders and NCCL need more than a container's 64 MB. Only what they use takes memory.
  shm_size: 8gb
  # A worker that has died begins again at its newest checkpoint, and joins the others.
  restart: on-failure:5
  # By this signal all workers agree on a last step, and save.
  stop_signal: SIGUSR2
  stop_grace_period: 2m
  # Else the signal has no effect on a worker that is still starting.
  init: true
  depends_on:
    redis-0: {condition: service_healthy}
    redis-1: {condition: service_healthy}
    redis-2: {condition: service_healthy}
    redis-3: {condition: service_healthy}
    redis-4: {condition: service_healthy}
    redis-5: {condition: service_healthy}
    redis-6: {condition: service_healthy}
    redis-7: {condition: service_healthy}

services:
  redis-0: *redis
  redis-1: *redis
  redis-2: *redis
  redis-3: *redis
  redis-4: *redis
  redis-5: *redis
  redis-6: *redis
  redis-7: *redis

  worker-0:
    <<: *worker
    # The first worker builds the image for all; no registry has it.
    build:
      context: .
      args: {TORCH: cpu}
    command: ['0', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w0/pid)"], interval: 10s, start_period: 2m}

  worker-1:
    <<: *worker
    pull_policy: never
    command: ['1', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w1/pid)"], interval: 10s, start_period: 2m}

  worker-2:
    <<: *worker
    pull_policy: never
    command: ['2', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w2/pid)"], interval: 10s, start_period: 2m}

  worker-3:
    <<: *worker
    pull_policy: never
    command: ['3', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w3/pid)"], interval: 10s, start_period: 2m}

  worker-4:
    <<: *worker
    pull_policy: never
    command: ['4', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w4/pid)"], interval: 10s, start_period: 2m}

  worker-5:
    <<: *worker
    pull_policy: never
    command: ['5', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w5/pid)"], interval: 10s, start_period: 2m}

  worker-6:
    <<: *worker
    pull_policy: never
    command: ['6', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w6/pid)"], interval: 10s, start_period: 2m}

  worker-7:
    <<: *worker
    pull_policy: never
    command: ['7', --config, /run/secrets/experiment.yaml, --out, /runs, --resume, latest]
    healthcheck: {test: [CMD-SHELL, kill -0 "$$(cat /runs/w7/pid)"], interval: 10s, start_period: 2m}

secrets:
  redis.conf: {file: ./redis.conf}
  node.pem: {file: ./node.pem}
  experiment.yaml: {file: ./experiment.yaml}
  experiment.secret: {file: ./experiment.secret}
