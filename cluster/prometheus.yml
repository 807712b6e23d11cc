global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: raftcoord # alerts.yml and grafana.json group replicas by job: use one job per cluster
    static_configs:
      - targets: ["raftcoord-0:7402", "raftcoord-1:7402", "raftcoord-2:7402"]
  - job_name: raftcoord-http # remove this job if you run no HTTP gateway
    static_configs:
      - targets: ["http:7403"]
