# Prometheus configuration for a cluster. The targets are each server's `listen.http` and each agent's `probes_address`.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: mintmark-server
    static_configs:
      - targets: ["ca1.example.org:8080", "ca2.example.org:8080", "ca3.example.org:8080"]
  - job_name: mintmark-agent
    static_configs:
      - targets: ["node1.example.org:8090"]
