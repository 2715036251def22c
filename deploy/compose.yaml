# A cluster on one machine, with Prometheus and Grafana:
#
#   cargo xtask image
#   docker compose -f deploy/compose.yaml up --detach --wait
#   fulcrum status
#
# The routers are at 127.0.0.1:7400 and 7410, Prometheus at 127.0.0.1:9090, Grafana at 127.0.0.1:3000. Ports are
# published only on loopback, because nothing is encrypted. Do not store important data here: etcd has only one member.
# `down --volumes` deletes all data.
name: fulcrum

x-fulcrum: &fulcrum
  image: ${FULCRUM_IMAGE:-fulcrum:0.3.0}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 33s
  depends_on:
    etcd: {condition: service_healthy}
  environment:
    FULCRUM__ETCD__ENDPOINTS: http://etcd:2379
    FULCRUM__TELEMETRY__FORMAT: json
    FULCRUM__TELEMETRY__OTLP_ENDPOINT: http://otel-collector:4317
    FULCRUM__TELEMETRY__TRACE_RATIO: "0.1"
  # The image has no HTTP client, but its shell can open connections.
  healthcheck:
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/9400 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && read -r line <&3 && [[ $$line == *' 200 '* ]]
    interval: 2s
    timeout: 2s
    retries: 3
    start_period: 30s

services:
  etcd:
    image: ${ETCD_IMAGE:-quay.io/coreos/etcd:v3.5.37}
    restart: unless-stopped
    command:
      - etcd
      - --name=etcd
      - --data-dir=/var/lib/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd:2379
      - --listen-peer-urls=http://127.0.0.1:2380
      - --initial-advertise-peer-urls=http://127.0.0.1:2380
      - --initial-cluster=etcd=http://127.0.0.1:2380
      - --listen-metrics-urls=http://0.0.0.0:2381
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=1h
    volumes: ["etcd:/var/lib/etcd"]
    healthcheck:
      test: [CMD, etcdctl, endpoint, health]
      interval: 2s
      timeout: 3s
      retries: 5
      start_period: 20s

  shard-node-1:
    <<: *fulcrum
    command: [fulcrum-shard-node, --node=1, --zone=a, --data-dir=/var/lib/fulcrum/data, "--listen=0.0.0.0:7401", "--advertise=shard-node-1:7401", "--metrics-listen=0.0.0.0:9400", --insecure-listen]
    volumes: ["shard-node-1:/var/lib/fulcrum"]

  shard-node-2:
    <<: *fulcrum
    command: [fulcrum-shard-node, --node=2, --zone=b, --data-dir=/var/lib/fulcrum/data, "--listen=0.0.0.0:7401", "--advertise=shard-node-2:7401", "--metrics-listen=0.0.0.0:9400", --insecure-listen]
    volumes: ["shard-node-2:/var/lib/fulcrum"]

  shard-node-3:
    <<: *fulcrum
    command: [fulcrum-shard-node, --node=3, --zone=c, --data-dir=/var/lib/fulcrum/data, "--listen=0.0.0.0:7401", "--advertise=shard-node-3:7401", "--metrics-listen=0.0.0.0:9400", --insecure-listen]
    volumes: ["shard-node-3:/var/lib/fulcrum"]

  router-1:
    <<: *fulcrum
    command: [fulcrum-router, --zone=a, "--listen=0.0.0.0:7400", "--nodes=shard-node-1:7401,shard-node-2:7401,shard-node-3:7401", "--metrics-listen=0.0.0.0:9400", --insecure-listen]
    ports: ["127.0.0.1:7400:7400"]

  router-2:
    <<: *fulcrum
    command: [fulcrum-router, --zone=b, "--listen=0.0.0.0:7400", "--nodes=shard-node-1:7401,shard-node-2:7401,shard-node-3:7401", "--metrics-listen=0.0.0.0:9400", --insecure-listen]
    ports: ["127.0.0.1:7410:7400"]

  coordinator:
    <<: *fulcrum
    command: [fulcrum-coordinator, "--listen=0.0.0.0:7450", "--nodes=shard-node-1:7401,shard-node-2:7401,shard-node-3:7401", "--metrics-listen=0.0.0.0:9400", --insecure-listen]
    ports: ["127.0.0.1:7450:7450"]

  otel-collector:
    image: ${OTEL_COLLECTOR_IMAGE:-otel/opentelemetry-collector:0.127.0}
    restart: unless-stopped
    command: [--config=/etc/otel/collector.yaml]
    # Published so that `fulcrum --trace http://127.0.0.1:4317` works on this machine.
    ports: ["127.0.0.1:4317:4317"]
    volumes: ["./otel/collector.yaml:/etc/otel/collector.yaml:ro"]

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.4.1}
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=15d]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus/compose.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/rules:/etc/prometheus/rules:ro
      - prometheus:/prometheus
    healthcheck:
      test: [CMD, promtool, query, instant, "http://localhost:9090", up]
      interval: 5s
      timeout: 3s
      retries: 5
      start_period: 20s

  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.0.1}
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      FULCRUM_PROMETHEUS_URL: http://prometheus:9090
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./helm/fulcrum/dashboards:/etc/grafana/dashboards/fulcrum:ro
      - grafana:/var/lib/grafana
    depends_on: [prometheus]
    healthcheck:
      test: [CMD, wget, --quiet, --tries=1, --spider, "http://localhost:3000/api/health"]
      interval: 5s
      timeout: 3s
      retries: 5
      start_period: 30s

volumes:
  etcd:
  shard-node-1:
  shard-node-2:
  shard-node-3:
  prometheus:
  grafana:
