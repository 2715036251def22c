# The Prometheus operator, dashboards, IPv6, and a custom name.
fullnameOverride: orders-db
listenAddress: "[::]"
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
  dashboards: {enabled: true}
router:
  autoscaling: {enabled: true}
