# Replaces the images of compose.yaml if they cannot be pulled. `cargo xtask compose images` builds images with packages
# from Debian and PyPI instead.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.local.yaml up --detach --wait
#
# etcd is version 3.4 and Prometheus 2.42, as in Debian. Rotel replaces the OpenTelemetry collector. It writes traces to
# its log, which keeps the last 20 MB. Grafana is left out, because neither Debian nor PyPI has it. `--profile upstream`
# starts Grafana if its official image can be pulled.
version: "3.9"

services:
  etcd:
    image: fulcrum-etcd:debian
    environment:
      # Debian's etcdctl 3.4 needs this to use version 3 of the API.
      ETCDCTL_API: "3"

  otel-collector:
    image: fulcrum-rotel:pypi
    command: [rotel-agent, start, --otlp-grpc-endpoint=0.0.0.0:4317, --exporter=blackhole, --debug-log=traces, --debug-log-verbosity=detailed]
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "2"}

  prometheus:
    image: fulcrum-prometheus:debian
    command: [prometheus, --config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=15d]
    healthcheck:
      # promtool 2.42 has no `check healthy`, and the image has no HTTP client.
      test:
        - CMD
        - bash
        - -c
        - exec 3<>/dev/tcp/127.0.0.1/9090 && printf 'GET /-/healthy HTTP/1.0\r\n\r\n' >&3 && read -r line <&3 && [[ $$line == *' 200 '* ]]

  grafana:
    profiles: [upstream]
