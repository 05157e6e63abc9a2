# `make docs` builds the site into build/site. Neither the build nor a reader's browser fetches anything.
site_name: degan
site_description: Train one model across sites that cannot share their data, with no parameter server
docs_dir: docs
site_dir: build/site
# Pages open from the disk as well.
use_directory_urls: false
theme:
  name: material
  font: false
  icon: {logo: material/graph-outline}
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}
  features: [navigation.sections, navigation.top, toc.follow, content.code.copy]
extra_css: [wide.css]
extra: {generator: false, polyfills: [iframe-worker.js]}
plugins: [search, offline]
exclude_docs: |
  *.py
  __pycache__/
validation:
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
markdown_extensions:
  - toc: {permalink: true}
  - tables
  - pymdownx.superfences
  - pymdownx.snippets: {check_paths: true}
  - pymdownx.highlight
nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - Guides:
      - Data and models:
          - Data: data.md
          - Medical images: medical.md
          - Training a GAN: gans.md
          - Unequal data: together.md
          - Classifiers: classifiers.md
          - Custom models: own-code.md
          - Your own loop: own-loop.md
          - GPUs: gpu.md
          - Examples: examples.md
          - Plain averaging: averaging.md
      - Using a run:
          - Using a model: predict.md
          - Report and dashboard: dashboard.md
          - Evaluation: evaluation.md
          - Utility and verdict: verdict.md
          - Evaluation across sites: across.md
          - Synthetic datasets: synthetic.md
          - Sweeps: sweeps.md
      - Several machines:
          - Running a study: study.md
          - Many experiments: service.md
          - The report of a study: study-report.md
          - At a site: site.md
          - Statistics before training: stats.md
          - Data protection: protection.md
          - Secure sum: secure-sum.md
          - An epsilon for each patient: epsilon.md
          - Outgoing messages: outgoing.md
          - Hosts: hosts.md
          - Clusters: clusters.md
          - Security: security.md
      - Research:
          - Custom algorithms: own-algorithm.md
          - Arena: arena.md
          - Privacy in gossip: privacy.md
          - Attacks: attacks.md
          - From Lipizzaner: from-lipizzaner.md
          - From Fed_distill: from-fed-distill.md
      - Upgrading: upgrading.md
      - Developing: developing.md
  - Reference:
      - Commands: commands.md
      - Settings: settings.md
      - Guesses: guesses.md
      - Modes:
          - Choosing a mode: modes/index.md
          - Partial exchange: modes/partial_exchange.md
          - Federated: modes/federated.md
          - Gossip: modes/gossip.md
          - Multi-discriminator: modes/multi_discriminator.md
          - Cellular: modes/cellular.md
          - One-shot: modes/one_shot.md
          - Local: modes/local.md
      - Algorithm library: library.md
      - Graphs: graphs.md
      - Run folder: run-folder.md
      - Reliability: reliability.md
      - Results: results.md
      - Architecture: architecture.md
      - Wire format: wire.md
      - Glossary: glossary.md
