# Scrapes a Fulcrum cluster and evaluates the rules in rules/.
#
# The deployment writes the targets to targets/*.json. Rules and dashboards need two labels on each target:
#   cluster  name of the cluster, unique in this Prometheus
#   service  shard-node, router, coordinator or metadata (etcd)
# The second label is not called `role`, because some metrics have a label of that name, which Prometheus would rename.
global:
  scrape_interval: 15s
  scrape_timeout: 10s
  evaluation_interval: 15s
  # Makes `runbook_url` a link. The value is the URL of a copy of docs/runbooks, without a final slash.
  # external_labels: {runbook_base: "https://console.example.com/runbooks"}

rule_files:
  - rules/*.yml

scrape_configs:
  - job_name: fulcrum
    file_sd_configs:
      - files: [targets/*.json]
        refresh_interval: 30s
