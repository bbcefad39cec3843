# The documentation: `mkdocs build --strict` needs no network; `mkdocs serve` shows it while you write.
site_name: gossipsim
site_description: A Python simulator for decentralized training with PyTorch
docs_dir: docs
theme:
  name: material
  font: false # the reader's own fonts: nothing is fetched
  features: [navigation.tabs, navigation.indexes, navigation.top, navigation.footer, content.code.copy, content.tabs.link, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }
extra_css: [assets/extra.css]
exclude_docs: |
  *.py
  __pycache__
  *.head.md
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/docstrings.py]
            docstring_section_style: list
            docstring_options:
              warn_missing_types: false
              warn_unknown_params: false # constructors of dataclasses are only known later
              returns_multiple_items: false
              returns_named_value: false
            filters: ["!^_", "^__call__$"]
            members_order: source
            group_by_category: false
            line_length: 10000 # the browser wraps signatures
            separate_signature: true
            show_signature_annotations: true
            signature_crossrefs: true
            show_bases: false
            show_labels: false
            show_root_heading: true
            show_root_full_path: false
            show_source: false
markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight: { anchor_linenums: true }
  - pymdownx.snippets: { base_path: !relative $config_dir, check_paths: true }
  - pymdownx.superfences
  - pymdownx.tabbed: { alternate_style: true }
validation:
  nav: { omitted_files: warn }
  links: { anchors: warn }
nav:
  - Start:
      - Overview: index.md
      - Quickstart: quickstart.md
      - Concepts: concepts.md
  - Tutorials:
      - tutorials/frank_wolfe.md
      - tutorials/eight_nodes.md
      - tutorials/gradient_tracking.md
      - tutorials/paper.md
      - tutorials/oracle_cost.md
      - tutorials/asynchronous.md
      - tutorials/strategy.md
      - tutorials/deep_learning.md
      - tutorials/ddp_to_gossip.md
  - Gallery:
      - gallery/index.md
      - Topologies: gallery/topologies.md
      - Speedup: gallery/speedup.md
      - Skewed data: gallery/skewed_data.md
      - Local steps: gallery/local_steps.md
      - Compression: gallery/compression.md
      - Stragglers: gallery/stragglers.md
      - Attacks: gallery/attacks.md
      - Privacy: gallery/privacy.md
      - Personal layers: gallery/personal_layers.md
      - Frank-Wolfe: gallery/frank_wolfe.md
      - LoRA: gallery/lora.md
  - Guides:
      - python.md
      - data.md
      - fine_tuning.md
      - methods.md
      - constrained.md
      - graphs.md
      - networks.md
      - experiments.md
      - results.md
      - clusters.md
      - reuse.md
      - debugging.md
      - speed.md
      - own_loop.md
      - extend.md
  - Appendix:
      - Studies:
          - which_graph.md
          - strategies.md
          - optimizers.md
          - papers.md
          - other_code.md
          - benchmarks.md
      - Python:
          - reference/python/index.md
          - gs.train: reference/python/train.md
          - gs.minimize: reference/python/minimize.md
          - gs.Decentralized: reference/python/decentralized.md
          - reference/python/results.md
          - reference/python/nodes.md
          - reference/python/callbacks.md
          - reference/python/integrations.md
          - reference/python/laws.md
          - reference/python/types.md
      - algorithms.md
      - reference/parts.md
      - reference/configuration.md
      - reference/commands.md
      - reference/warnings.md
      - reference/metrics.md
      - reference/experiment_rules.md
      - reference/ranking.md
      - reference/result_rules.md
      - reference/reuse_rules.md
      - reference/process_rules.md
      - reference/engines.md
      - reference/purity.md
      - reference/compatibility.md
      - reference/systems.md
      - reference/gossip_fw_bench.md
  - Project:
      - development.md
      - faq.md
      - security.md
