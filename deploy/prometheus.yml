# Scrape configuration for docker-compose.yml. Validate it with `promtool check config deploy/prometheus.yml`.
global:
  scrape_interval: 5s
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: muster
    authorization:
      credentials_file: /muster/home/reader.token
    static_configs:
      - targets: [api:8080]
