# Certificates from cert-manager, clients that use shard-nodes directly, a public name for routers, and Prometheus over
# HTTPS.
tls:
  enabled: true
  certManager:
    enabled: true
    issuerRef: {name: fulcrum-authority}
    dnsNames: [orders.example.com]
  trustBundle: {configMap: fulcrum-authorities, key: bundle.pem}
  directClients: true
router:
  service: {type: LoadBalancer}
monitoring:
  serviceMonitor: {enabled: true}
  prometheusRule: {enabled: true}
