# Finds and labels targets as the chart's ServiceMonitor does. `start_prometheus` of lib.sh uses this file.
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [rules/*.yml]
scrape_configs:
  - job_name: fulcrum
    kubernetes_sd_configs: [{role: endpoints, kubeconfig_file: kubeconfig, namespaces: {names: [fulcrum]}}]
    relabel_configs:
      - {source_labels: [__meta_kubernetes_endpoint_port_name], regex: "metrics(-[0-9]+)?", action: keep}
      - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
      - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
      - {source_labels: [__meta_kubernetes_service_label_app_kubernetes_io_component], target_label: service}
      - {source_labels: [service], regex: etcd, target_label: service, replacement: metadata}
      - {target_label: cluster, replacement: fulcrum/fulcrum}
      # Scrapes through `kubectl proxy`, because this machine may have no route to the pods of kind.
      - {source_labels: [__address__], target_label: instance}
      - source_labels: [pod, __meta_kubernetes_pod_container_port_number]
        separator: ":"
        target_label: __metrics_path__
        replacement: /api/v1/namespaces/fulcrum/pods/$1/proxy/metrics
      - {target_label: __address__, replacement: "127.0.0.1:8001"}
