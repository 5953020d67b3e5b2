# Prometheus for the three nodes of `ringkv demo`. For your own cluster, list the HTTP port of every node under `targets`.
# docs/monitoring.md explains the rest.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: ringkv
    static_configs:
      - targets: ["127.0.0.1:8081", "127.0.0.1:8082", "127.0.0.1:8083"]
        labels: { cluster: demo }
    # For a cluster with certificates, after `ringkv user add prometheus --can monitor > prometheus.password`:
    # scheme: https
    # tls_config: { ca_file: shop/ca.pem }
    # basic_auth: { username: prometheus, password_file: prometheus.password }
