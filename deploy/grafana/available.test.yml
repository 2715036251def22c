# Tests the query of the panel "Available". `cargo xtask deploy check` puts it in the place of QUERY, and runs promtool.
tests:
  - name: the claims of a caller reach no further than the calls of its keyspace and level
    interval: 1m
    input_series:
      - { series: 'fulcrum_router_info{cluster="c",instance="r"}', values: "1x10" }
      - { series: 'fulcrum_router_map_version{cluster="c",instance="r"}', values: "1x10" }
      # 40 of 100 writes fail.
      - series: fulcrum_router_calls_total{cluster="c",instance="r",keyspace="shop",level="write"}
        values: "0+100x10"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r",keyspace="shop",level="write"}
        values: "0+40x10"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r",keyspace="shop",level="write"}
        values: "0+0x10"
      # Readers claim recoveries.
      - series: fulcrum_router_calls_total{cluster="c",instance="r",keyspace="shop",level="eventual"}
        values: "0+40x10"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r",keyspace="shop",level="eventual"}
        values: "0+0x10"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r",keyspace="shop",level="eventual"}
        values: "0+500x10"
      - series: fulcrum_router_calls_total{cluster="c",instance="r",keyspace="games",level="write"}
        values: "0+50x10"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r",keyspace="games",level="write"}
        values: "0+0x10"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r",keyspace="games",level="write"}
        values: "0+500x10"
      # A caller claims 500 failures of 10 calls.
      - series: fulcrum_router_calls_total{cluster="c",instance="r",keyspace="chat",level="write"}
        values: "0+10x10"
      - series: fulcrum_router_calls_failed_total{cluster="c",instance="r",keyspace="chat",level="write"}
        values: "0+500x10"
      - series: fulcrum_router_calls_recovered_total{cluster="c",instance="r",keyspace="chat",level="write"}
        values: "0+0x10"
    promql_expr_test:
      - { expr: QUERY, eval_time: 10m, exp_samples: [{ labels: "{}", value: 0.75 }] }
