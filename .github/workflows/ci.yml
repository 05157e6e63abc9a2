# Runs .ci/run, the checks that a merge must pass. This workflow was checked with actionlint, but never ran on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The script needs the Python of .python-version, and root for apt-get.
    # The tests need privileges for their network namespaces.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the checkout, which belongs to the runner's user
        run: git config --global --add safe.directory '*'
      - run: .ci/run
