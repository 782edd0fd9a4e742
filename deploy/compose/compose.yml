# Three raftmq nodes on one machine, with logins and all protocols. docs/operate/deploying.md explains how to use this file.
#
# The nodes use TLS among themselves. Clients log in without TLS, so ports are published on loopback only.
name: raftmq

x-environment: &environment
  RAFTMQ_CFG_CLUSTER: compose
  RAFTMQ_CFG_TLS: "{}"
  RAFTMQ_CFG_PERMISSIONS_ADMINISTRATORS: "[admin]"
  RAFTMQ_CFG_CONSOLE: "true"
  RAFTMQ_CFG_DEFINITIONS: /etc/raftmq/definitions.yml
  RAFTMQ_CFG_NODES_BIND: "::"
  # Each container runs the node with its host name.
  RAFTMQ_CFG_NODES_1_HOST: raftmq1
  RAFTMQ_CFG_NODES_2_HOST: raftmq2
  RAFTMQ_CFG_NODES_3_HOST: raftmq3
  # Other containers connect to raftmq1:9092 and so on.
  RAFTMQ_CFG_NODES_LISTENERS_INSIDE: >-
    {client_port: 9400, kafka_port: 9092, amqp_port: 5672, sqs_port: 9324, http_port: 9600,
    tls: false, allow_plain_text_passwords: true}
  # Kafka and gRPC clients on this machine must be told the published ports.
  RAFTMQ_CFG_NODES_LISTENERS_OUTSIDE: >-
    {client_port: 19400, kafka_port: 19092, advertised_host: 127.0.0.1,
    tls: false, allow_plain_text_passwords: true}
  RAFTMQ_CFG_NODES_1_LISTENERS_OUTSIDE_ADVERTISED_CLIENT_PORT: "9401"
  RAFTMQ_CFG_NODES_2_LISTENERS_OUTSIDE_ADVERTISED_CLIENT_PORT: "9402"
  RAFTMQ_CFG_NODES_3_LISTENERS_OUTSIDE_ADVERTISED_CLIENT_PORT: "9403"
  RAFTMQ_CFG_NODES_1_LISTENERS_OUTSIDE_ADVERTISED_KAFKA_PORT: "9092"
  RAFTMQ_CFG_NODES_2_LISTENERS_OUTSIDE_ADVERTISED_KAFKA_PORT: "9093"
  RAFTMQ_CFG_NODES_3_LISTENERS_OUTSIDE_ADVERTISED_KAFKA_PORT: "9094"

x-raftmq: &raftmq
  build: {context: ../.., dockerfile: deploy/Dockerfile}
  environment: *environment
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *raftmq
  depends_on:
    certs: {condition: service_completed_successfully}
  secrets: [admin_password, prometheus_password]
  restart: unless-stopped
  # A node transfers its leaderships before it stops.
  stop_grace_period: 30s
  ulimits: {nofile: 65536}

services:
  # Creates the certificates at the first start. To renew them: docker compose run --rm certs certs renew
  certs:
    <<: *raftmq
    command: [certs, create]
    healthcheck: {disable: true}
    volumes: ["certs:/var/lib/raftmq/certs"]

  raftmq1:
    <<: *node
    hostname: raftmq1
    volumes:
      - data1:/var/lib/raftmq/data
      - certs:/var/lib/raftmq/certs:ro
      - ./definitions.yml:/etc/raftmq/definitions.yml:ro
    ports:
      - 127.0.0.1:9601:9600 # console
      - 127.0.0.1:9401:19400 # gRPC
      - 127.0.0.1:9092:19092 # Kafka
      - 127.0.0.1:5672:5672 # AMQP
      - 127.0.0.1:9324:9324 # SQS and SNS

  raftmq2:
    <<: *node
    hostname: raftmq2
    volumes:
      - data2:/var/lib/raftmq/data
      - certs:/var/lib/raftmq/certs:ro
      - ./definitions.yml:/etc/raftmq/definitions.yml:ro
    ports:
      - 127.0.0.1:9602:9600
      - 127.0.0.1:9402:19400
      - 127.0.0.1:9093:19092
      - 127.0.0.1:5673:5672
      - 127.0.0.1:9325:9324

  raftmq3:
    <<: *node
    hostname: raftmq3
    volumes:
      - data3:/var/lib/raftmq/data
      - certs:/var/lib/raftmq/certs:ro
      - ./definitions.yml:/etc/raftmq/definitions.yml:ro
    ports:
      - 127.0.0.1:9603:9600
      - 127.0.0.1:9403:19400
      - 127.0.0.1:9094:19092
      - 127.0.0.1:5674:5672
      - 127.0.0.1:9326:9324

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    secrets: [prometheus_password]
    volumes:
      - prometheus:/prometheus
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    secrets: [admin_password]
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/admin_password
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - grafana:/var/lib/grafana
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/raftmq.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/raftmq.yml:ro
      - ../../raftmq/server/observe/grafana:/etc/grafana/dashboards:ro
    ports: ["127.0.0.1:3000:3000"]

secrets:
  admin_password: {environment: ADMIN_PASSWORD}
  prometheus_password: {environment: PROMETHEUS_PASSWORD}

volumes:
  certs:
  data1:
  data2:
  data3:
  prometheus:
  grafana:
