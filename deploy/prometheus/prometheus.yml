# Prometheus configuration for one cluster. Replace the targets with your members' client addresses.
# If those require client certificates, --listen-metrics-urls can serve /metrics on a port without TLS.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: orrery
    static_configs:
      - targets:
          - 127.0.0.1:2379
          - 127.0.0.1:22379
          - 127.0.0.1:32379
