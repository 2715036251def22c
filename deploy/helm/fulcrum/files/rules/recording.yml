# Recording rules for the alerts. Names have the form level:metric:operation.
#
# The burn rates use this objective: 99 % of the requests are answered within the setting `latency_goal` of their router
# or coordinator. The budget of 0.01 is in alerts.yml. Requests include the reads and commits of transactions. Polls of
# watches are left out, because they wait for changes.
groups:
  - name: slow requests
    rules:
      - record: cluster:fulcrum_requests:rate5m
        expr: sum by (cluster) (rate(fulcrum_router_requests_total{operation!="changes"}[5m]))
      - record: cluster:fulcrum_requests:rate30m
        expr: sum by (cluster) (rate(fulcrum_router_requests_total{operation!="changes"}[30m]))
      - record: cluster:fulcrum_requests:rate1h
        expr: sum by (cluster) (rate(fulcrum_router_requests_total{operation!="changes"}[1h]))
      - record: cluster:fulcrum_requests:rate6h
        expr: sum by (cluster) (rate(fulcrum_router_requests_total{operation!="changes"}[6h]))
      - record: cluster:fulcrum_requests:rate3d
        expr: sum by (cluster) (rate(fulcrum_router_requests_total{operation!="changes"}[3d]))
      - record: cluster:fulcrum_slow_requests:ratio_rate5m
        expr: >-
          1 - sum by (cluster) (rate(fulcrum_router_requests_within_goal_total{operation!="changes"}[5m]))
          / (cluster:fulcrum_requests:rate5m > 0)
      - record: cluster:fulcrum_slow_requests:ratio_rate30m
        expr: >-
          1 - sum by (cluster) (rate(fulcrum_router_requests_within_goal_total{operation!="changes"}[30m]))
          / (cluster:fulcrum_requests:rate30m > 0)
      - record: cluster:fulcrum_slow_requests:ratio_rate1h
        expr: >-
          1 - sum by (cluster) (rate(fulcrum_router_requests_within_goal_total{operation!="changes"}[1h]))
          / (cluster:fulcrum_requests:rate1h > 0)
      - record: cluster:fulcrum_slow_requests:ratio_rate6h
        expr: >-
          1 - sum by (cluster) (rate(fulcrum_router_requests_within_goal_total{operation!="changes"}[6h]))
          / (cluster:fulcrum_requests:rate6h > 0)
      - record: cluster:fulcrum_slow_requests:ratio_rate3d
        expr: >-
          1 - sum by (cluster) (rate(fulcrum_router_requests_within_goal_total{operation!="changes"}[3d]))
          / (cluster:fulcrum_requests:rate3d > 0)

  - name: request errors
    rules:
      # Invalid requests and conflicts between transactions do not count as unavailability.
      - record: keyspace_cause:fulcrum_errors:rate5m
        expr: >-
          sum by (cluster, keyspace, mode, cause)
          (rate(fulcrum_router_errors_total{cause!~"request|aborted|locked|compacted"}[5m]))
      - record: keyspace:fulcrum_requests:rate5m
        expr: sum by (cluster, keyspace, mode) (rate(fulcrum_router_requests_total[5m]))
      - record: keyspace_cause:fulcrum_errors:ratio_rate5m
        expr: >-
          keyspace_cause:fulcrum_errors:rate5m
          / on (cluster, keyspace, mode) group_left () (keyspace:fulcrum_requests:rate5m > 0)

  - name: disks
    rules:
      - record: instance:fulcrum_fsync_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(fulcrum_shard_node_fsync_seconds_bucket[5m])))
