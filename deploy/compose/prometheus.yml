global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: raftmq
    basic_auth: {username: prometheus, password_file: /run/secrets/prometheus_password}
    static_configs:
      - targets: ["raftmq1:9600", "raftmq2:9600", "raftmq3:9600"]
