site_name: Muster
strict: true

theme:
  name: readthedocs
  highlightjs: false  # it would load from a CDN
extra_css: [style.css]

plugins:
  - search

hooks:
  - tests/unit/docs/errors_page.py  # appends the error catalog to reference/errors.md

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
  - Language models:
      - guides/finetune.md
      - guides/reinforcement-learning.md
      - guides/pretraining.md
      - guides/pretrained.md
      - guides/export.md
  - Your code:
      - guides/elastic.md
      - guides/scripts.md
      - guides/mindformers.md
      - guides/programs.md
      - guides/data.md
      - guides/environments.md
  - Jobs:
      - guides/jobs.md
      - guides/continuing.md
      - guides/allocations.md
      - guides/parallelism.md
      - guides/sweeps.md
      - guides/troubleshooting.md
      - guides/diagnosis.md
  - Operators:
      - guides/cluster.md
      - guides/kubernetes.md
      - guides/storage.md
      - guides/autoscaling.md
      - guides/npus.md
      - guides/acceptance.md
      - guides/users.md
      - guides/scheduling.md
      - guides/webhooks.md
      - guides/operations.md
  - 中文用户指南:
      - index.zh.md
      - tutorial.zh.md
      - guides/finetune.zh.md
      - guides/reinforcement-learning.zh.md
      - guides/pretraining.zh.md
      - guides/programs.zh.md
      - guides/elastic.zh.md
      - guides/scripts.zh.md
      - guides/mindformers.zh.md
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
      - reference/cli.md
      - reference/sdk.md
      - reference/rest.md
      - reference/models.md
      - reference/defaults.md
      - reference/data-formats.md
      - reference/token-data.md
      - reference/scripts.md
      - reference/limits.md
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
      - contributing/extending.md
  - Design notes:
      - decisions/reproducibility.md
      - decisions/parallelism.md
      - decisions/communication.md
      - decisions/fault-tolerance.md
      - decisions/scripts.md
      - decisions/clusters.md
      - decisions/language-models.md
      - decisions/runtime.md
      - decisions/dependencies.md
