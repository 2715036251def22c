# Recording rules for the alerts. Names have the form level:metric:operation.
#
# The burn rates use this objective: 99 % of the answered calls meet their latency goal. Routers and coordinators derive
# that goal from the setting `latency_goal` and the distances between zones. The budget of 0.01 is in alerts.yml.
groups:
  - name: slow calls
    rules:
      - record: cluster:fulcrum_answered_calls:rate5m
        expr: sum by (cluster) (rate(fulcrum_router_request_duration_seconds_count[5m]))
      - record: cluster:fulcrum_answered_calls:rate30m
        expr: sum by (cluster) (rate(fulcrum_router_request_duration_seconds_count[30m]))
      - record: cluster:fulcrum_answered_calls:rate1h
        expr: sum by (cluster) (rate(fulcrum_router_request_duration_seconds_count[1h]))
      - record: cluster:fulcrum_answered_calls:rate6h
        expr: sum by (cluster) (rate(fulcrum_router_request_duration_seconds_count[6h]))
      - record: cluster:fulcrum_answered_calls:rate3d
        expr: sum by (cluster) (rate(fulcrum_router_request_duration_seconds_count[3d]))
      - record: cluster:fulcrum_slow_calls:ratio_rate5m
        expr: >-
          sum by (cluster) (rate(fulcrum_router_calls_slow_total[5m]))
          / (cluster:fulcrum_answered_calls:rate5m > 0)
      - record: cluster:fulcrum_slow_calls:ratio_rate30m
        expr: >-
          sum by (cluster) (rate(fulcrum_router_calls_slow_total[30m]))
          / (cluster:fulcrum_answered_calls:rate30m > 0)
      - record: cluster:fulcrum_slow_calls:ratio_rate1h
        expr: >-
          sum by (cluster) (rate(fulcrum_router_calls_slow_total[1h]))
          / (cluster:fulcrum_answered_calls:rate1h > 0)
      - record: cluster:fulcrum_slow_calls:ratio_rate6h
        expr: >-
          sum by (cluster) (rate(fulcrum_router_calls_slow_total[6h]))
          / (cluster:fulcrum_answered_calls:rate6h > 0)
      - record: cluster:fulcrum_slow_calls:ratio_rate3d
        expr: >-
          sum by (cluster) (rate(fulcrum_router_calls_slow_total[3d]))
          / (cluster:fulcrum_answered_calls:rate3d > 0)

  - name: disks
    rules:
      - record: instance:fulcrum_fsync_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(fulcrum_shard_node_fsync_seconds_bucket[5m])))
