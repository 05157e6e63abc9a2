name: script
peers: 2
run: {log_every: 2}
