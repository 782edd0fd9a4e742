# The manual's site. `make docs` copies this file and the pages to build/manual, and runs Zensical there.
# Paths in `nav` are relative to the repository. `make references` generates most pages of the reference.

site_name: raftmq
site_description: A Raft-replicated message broker for gRPC, Kafka, RabbitMQ and SQS clients
docs_dir: source
site_dir: site

nav:
  - Learn:
      - Overview: README.md
      - docs/learn/tutorial.md
      - docs/learn/concepts.md
      - docs/learn/replication.md
      - docs/learn/guarantees.md
  - Build:
      - docs/build/consumer-groups.md
      - docs/build/queues.md
      - docs/build/dead-letters.md
      - docs/build/exchanges.md
      - docs/build/compaction.md
      - docs/build/python.md
      - docs/build/services.md
      - docs/build/go.md
      - docs/build/typescript.md
      - docs/build/grpc.md
      - docs/build/conformance.md
      - docs/build/kafka.md
      - docs/build/rabbitmq.md
      - docs/build/from-rabbitmq.md
      - docs/build/from-kafka.md
      - docs/build/sqs.md
      - docs/build/sns.md
      - docs/build/webhooks.md
      - docs/build/protocols.md
      - docs/build/chaos.md
      - Examples: examples/README.md
  - Operate:
      - docs/operate/checklist.md
      - docs/operate/sizing.md
      - docs/operate/deploying.md
      - docs/operate/kubernetes.md
      - docs/operate/configuration.md
      - docs/operate/network.md
      - docs/operate/security.md
      - docs/operate/single-sign-on.md
      - docs/operate/command-line.md
      - docs/operate/console.md
      - docs/operate/monitoring.md
      - docs/operate/back-pressure.md
      - docs/operate/operating.md
      - docs/operate/upgrading.md
      - docs/operate/backup.md
      - docs/operate/tiered-storage.md
      - docs/operate/disaster-recovery.md
      - docs/operate/troubleshooting.md
      - Runbooks:
          - Overview: docs/operate/runbooks/index.md
          - docs/operate/runbooks/rolling-restart.md
          - docs/operate/runbooks/add-node.md
          - docs/operate/runbooks/remove-node.md
          - docs/operate/runbooks/lost-disk.md
          - docs/operate/runbooks/full-disk.md
          - docs/operate/runbooks/damaged-data.md
          - docs/operate/runbooks/lost-majority.md
          - docs/operate/runbooks/network-partition.md
          - docs/operate/runbooks/saturated-node.md
          - docs/operate/runbooks/renew-certificates.md
  - Reference:
      - docs/reference/commands.md
      - docs/reference/exit-codes.md
      - docs/reference/cluster-yml.md
      - docs/reference/settings.md
      - docs/reference/limits.md
      - docs/reference/errors.md
      - docs/reference/metrics.md
      - docs/reference/chaos-experiments.md
      - gRPC API:
          - Overview: docs/reference/grpc/index.md
          - docs/reference/grpc/broker.md
          - docs/reference/grpc/groups.md
          - docs/reference/grpc/queue.md
          - docs/reference/grpc/exchanges.md
          - docs/reference/grpc/transactions.md
          - docs/reference/grpc/admin.md
          - docs/reference/grpc/cluster.md
          - docs/reference/grpc/monitoring.md
          - docs/reference/grpc/connections.md
          - docs/reference/grpc/plans.md
          - docs/reference/grpc/access.md
          - docs/reference/grpc/rules.md
          - docs/reference/grpc/backup.md
          - docs/reference/grpc/mirrors.md
          - docs/reference/grpc/mirrored_queues.md
          - docs/reference/grpc/types.md
      - Python API:
          - Client: docs/reference/python/client.md
          - Administration: docs/reference/python/administration.md
          - Types: docs/reference/python/types.md
          - Blocking client: docs/reference/python/blocking.md
          - docs/reference/python/simulator.md
      - docs/reference/message-format.md
      - docs/reference/speed.md
      - docs/reference/versions.md
      - API levels: proto/README.md
      - docs/reference/public-api.md
      - docs/reference/glossary.md
      - CHANGELOG.md
  - Design:
      - docs/design/architecture.md
      - docs/design/cpu-time.md
      - docs/design/rejected.md
      - chaos/README.md
      - docs/design/simulation.md
      - Tests of the deployment files: deploy/README.md
      - docs/design/extending.md
      - docs/design/testing.md
      - docs/design/releasing.md
      - CONTRIBUTING.md
      - SECURITY.md

# The site makes no requests to other hosts. Web fonts, `repo_url`, analytics and Mermaid diagrams would all make some,
# so the diagrams are SVG files.
theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}

extra_css: [tools/manual/style.css]

validation:
  invalid_links: true
  invalid_link_anchors: true

markdown_extensions:
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences

plugins:
  - search
