# `make docs` builds the site into build/site. Neither the build nor a reader's browser fetches anything.
site_name: degan
site_description: Train one model on several machines, without a parameter server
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
plugins:
  - search
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/api.py]
            docstring_section_style: list
            filters: ["!^_", "^__init_subclass__$"]
            heading_level: 3
            line_length: 88
            members_order: source
            merge_init_into_class: true
            preload_modules: [peers]
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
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
  - Overview: index.md
  - Train a GAN:
      - 1. Tutorial: tutorial.md
      - 2. Preparing data: data.md
      - 3. Training a GAN: gans.md
      - 4. Several hosts: hosts.md
      - 5. Stopping and resuming: resuming.md
  - Use the results:
      - Monitoring and comparing runs: monitoring.md
      - Evaluation: evaluation.md
      - Using a model: predict.md
      - Projecting images: projecting.md
  - Train other models:
      - Classifiers: classifiers.md
      - Your own training loop: own-loop.md
      - Custom models: own-code.md
      - Averaging as a library: averaging.md
      - Examples: examples.md
  - Run it at scale:
      - Clusters: clusters.md
      - GPUs: gpu.md
      - Fault tolerance: reliability.md
      - Large models and many workers: all_reduce.md
  - Train with other sites:
      - Joining a study: site.md
      - Organising a study: study.md
      - Backups in a study: restore.md
      - Privacy: privacy.md
  - Choose an algorithm:
      - Choosing a mode: modes/index.md
      - Partial exchange: modes/partial_exchange.md
      - Streaming DiLoCo: modes/streaming_diloco.md
      - Federated and MD-GAN: modes/federated.md
      - Gossip: modes/gossip.md
      - Noise and attacks in gossip: gossip-privacy.md
      - Cellular: modes/cellular.md
      - One-shot: modes/one_shot.md
      - Custom algorithms: own-algorithm.md
  - Reference:
      - Installation: versions.md
      - Upgrading: upgrading.md
      - Recipes and plans: recipes.md
      - Results: results.md
      - Commands: commands.md
      - Settings: settings.md
      - Python API: api.md
      - Outgoing messages: outgoing.md
      - Glossary: glossary.md
  - For maintainers:
      - The path of a gradient: gradient.md
      - Architecture: architecture.md
      - Wire protocol: wire.md
      - Developing: developing.md
