site_name: Muster
strict: true

theme:
  name: readthedocs
  highlightjs: false  # it would load from a CDN
extra_css: [style.css]

plugins:
  - search

markdown_extensions:
  - toc: {permalink: true}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Introduction: index.md
  - tutorial.md
  - User guides:
      - guides/finetune.md
      - guides/reinforcement-learning.md
      - guides/pretraining.md
      - guides/generate.md
      - guides/adapters.md
      - guides/classifiers.md
      - guides/pretrained.md
      - guides/programs.md
      - guides/data.md
      - guides/elastic.md
      - guides/scripts.md
      - guides/environments.md
      - guides/jobs.md
      - guides/allocations.md
      - guides/continuing.md
      - guides/troubleshooting.md
      - guides/diagnosis.md
      - guides/sweeps.md
      - guides/export.md
      - guides/parallelism.md
      - guides/memory.md
      - guides/planning.md
      - guides/client.md
      - guides/secrets.md
  - Operator guides:
      - guides/operations.md
      - guides/cluster.md
      - guides/kubernetes.md
      - guides/postgresql.md
      - guides/storage.md
      - guides/autoscaling.md
      - guides/npus.md
      - guides/acceptance.md
      - guides/users.md
      - guides/scheduling.md
      - guides/usage.md
      - guides/webhooks.md
      - guides/cleanup.md
  - 中文用户指南:
      - index.zh.md
      - tutorial.zh.md
      - guides/finetune.zh.md
      - guides/reinforcement-learning.zh.md
      - guides/pretraining.zh.md
      - guides/programs.zh.md
      - guides/elastic.zh.md
      - guides/scripts.zh.md
      - guides/allocations.zh.md
      - guides/npus.zh.md
  - Concepts:
      - concepts/jobs.md
      - concepts/execution.md
      - concepts/conformance.md
      - concepts/fault-tolerance.md
      - concepts/reproducibility.md
      - concepts/isolation.md
  - Reference:
      - reference/job-spec.md
      - reference/program.md
      - reference/data-formats.md
      - reference/token-data.md
      - reference/scripts.md
      - reference/execution.md
      - reference/diagnosis.md
      - reference/sweeps.md
      - reference/exports.md
      - reference/scheduling.md
      - reference/cluster.md
      - reference/limits.md
      - reference/cli.md
      - reference/sdk.md
      - reference/rest.md
      - reference/errors.md
      - reference/glossary.md
      - reference/option-map.md
      - reference/mindspore.md
      - reference/operators.md
      - reference/compatibility.md
      - reference/upgrade-notes.md
      - performance.md
  - Contributing:
      - architecture.md
      - contributing/model-family.md
      - contributing/objective.md
      - contributing/rest-resource.md
      - Design decisions:
          - decisions/numbers.md
          - decisions/samples.md
          - decisions/text.md
          - decisions/pretraining.md
          - decisions/threads.md
          - decisions/layouts.md
          - decisions/blocks.md
          - decisions/conformance.md
          - decisions/optimizers.md
          - decisions/weight-sharding.md
          - decisions/planner.md
          - decisions/memory.md
          - decisions/grids.md
          - decisions/compression.md
          - decisions/regroup.md
          - decisions/releases.md
          - decisions/checkpoints.md
          - decisions/deletion.md
          - decisions/diagnosis.md
          - decisions/isolation.md
          - decisions/access.md
          - decisions/hangs.md
          - decisions/bad-nodes.md
          - decisions/scripts.md
          - decisions/elastic.md
          - decisions/overlay.md
          - decisions/hub.md
          - decisions/experts.md
          - decisions/rollouts.md
          - decisions/forks.md
          - decisions/kernels.md
          - decisions/native-hooks.md
          - decisions/convolutions.md
          - decisions/devices.md
          - decisions/transfer.md
          - decisions/operators.md
          - decisions/hccl.md
          - decisions/scheduler.md
          - decisions/autoscaling.md
          - decisions/object-storage.md
          - decisions/ownership.md
          - decisions/dependencies.md
          - decisions/benchmarks.md
