apiVersion: 1
providers:
  - {name: raftmq, type: file, options: {path: /etc/grafana/dashboards}}
