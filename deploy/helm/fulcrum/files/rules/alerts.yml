# Alerts. Severity `page` needs action at once. Severity `ticket` can wait until the next working day. Each alert has a
# runbook in docs/runbooks.
#
# No rule names a job. `cluster` and `service` are labels of the scrape configuration. The Helm chart adds its `cluster`
# to every selector, and replaces the base of `runbook_url`.
groups:
  # Pages once per cause, as docs/guides/observe.md describes. The order matters: a rule sees the current results of the
  # rules above it, and the previous results of itself and of those below.
  - name: incidents
    rules:
      # Step 1: problems. Only the presence of a series matters.
      #
      # Pending and deleted pods are no scrape targets, so they have no `up`. The rule expects a service for a day after
      # its last scrape, or while the Helm chart records it.
      - record: kind:fulcrum_problem
        labels: { kind: service_down }
        expr: >-
          max by (cluster, service) (last_over_time(up{service=~"shard-node|router"}[1d]) or service:expected)
          unless on (cluster, service) up == 1

      # After a page for the loss of all shard-nodes, they have 2 minutes to start and to elect primaries.
      - record: cluster:fulcrum_restarting
        expr: >-
          group by (cluster) (last_over_time(kind:fulcrum_problem{kind="service_down", service="shard-node"}[2m]))
          and on (cluster) last_over_time(ALERTS{alertstate="firing", kind=~"service_down|outage"}[2m])
          and on (cluster) up{service="shard-node"} == 1

      - record: kind:fulcrum_problem
        labels: { kind: process_down }
        expr: >-
          max by (cluster, service, instance) (up{service=~"shard-node|router|coordinator"}) == 0
          unless on (cluster, service) kind:fulcrum_problem{kind="service_down"}
          unless on (cluster) cluster:fulcrum_restarting

      # Why a group rejects writes: 1 no majority, 2 below min_in_sync, 3 no primary, 4 no write quorum. A group that
      # serves on one side of a partition has no series. Backups vouch for their primary, which can be missing from the
      # targets.
      - record: group:fulcrum_outage_reason
        expr: >-
          1 * group by (cluster, keyspace, group) (fulcrum_shard_node_majority_lost == 1)
          unless on (cluster, keyspace, group) fulcrum_shard_node_group_ready == 1
          unless on (cluster, keyspace, group) fulcrum_shard_node_hears_primary == 1
          or 2 * group by (cluster, keyspace, group) (
            max by (cluster, keyspace, group) (fulcrum_shard_node_in_sync_replicas)
            < max by (cluster, keyspace, group) (fulcrum_shard_node_min_in_sync)
          )
          or 3 * group by (cluster, keyspace, group) (fulcrum_shard_node_epoch)
          unless on (cluster, keyspace, group) fulcrum_shard_node_group_ready == 1
          unless on (cluster, keyspace, group) fulcrum_shard_node_hears_primary == 1
          or 4 * group by (cluster, keyspace, group) (fulcrum_shard_node_leaderless_accepts_writes)
          unless on (cluster, keyspace, group) fulcrum_shard_node_leaderless_accepts_writes == 1

      - record: kind:fulcrum_problem
        labels: { kind: outage }
        expr: >-
          group by (cluster, keyspace) (group:fulcrum_outage_reason)
          unless on (cluster) cluster:fulcrum_restarting

      # Less than 15 % of the disk is free, or less than 50 % is free and the disk will be full within 4 hours at the
      # rate of the last hour. That rate no longer applies after the free space has doubled.
      - record: kind:fulcrum_problem
        labels: { kind: disk_space }
        expr: >-
          group by (cluster, instance) (
            fulcrum_shard_node_disk_full == 1
            or fulcrum_shard_node_disk_free_bytes / fulcrum_shard_node_disk_size_bytes < 0.15
            or fulcrum_shard_node_disk_free_bytes / fulcrum_shard_node_disk_size_bytes < 0.5
            and predict_linear(fulcrum_shard_node_disk_free_bytes[1h], 4 * 3600) < 0
            unless fulcrum_shard_node_disk_free_bytes > 2 * min_over_time(fulcrum_shard_node_disk_free_bytes[1h])
          )

      - record: kind:fulcrum_problem
        labels: { kind: disk_hangs }
        expr: >-
          group by (cluster, instance) (fulcrum_shard_node_disk_healthy == 0 unless fulcrum_shard_node_disk_full == 1)

      # No shard-node reaches etcd, or etcd rejects calls, answers none, or has lost its leader. The `and` drops stopped
      # nodes, whose last `irate` stays for 2 minutes.
      - record: kind:fulcrum_problem
        labels: { kind: metadata }
        expr: >-
          min by (cluster) (fulcrum_metadata_disconnected{service!~"router|coordinator"}) == 1
          or group by (cluster) (
            (
              irate(fulcrum_shard_node_metadata_calls_total{outcome="failed"}[2m]) > 0
              or irate(fulcrum_shard_node_metadata_calls_total{outcome="unknown"}[2m]) > 0
              unless on (cluster) irate(fulcrum_shard_node_metadata_calls_total{outcome="answered"}[2m]) > 0
            )
            and fulcrum_shard_node_metadata_calls_total
            unless on (cluster, instance) fulcrum_metadata_disconnected == 1
          )
          or max by (cluster) (max_over_time(etcd_server_has_leader[1h])) == 1
          unless on (cluster) etcd_server_has_leader == 1

      # A call can fail at one router and recover at another. A recovery is the caller's claim, so it counts only
      # against the failures of its own keyspace and level.
      - record: keyspace:fulcrum_failed_calls:increase2m
        expr: >-
          sum by (cluster, keyspace) (clamp_min(
            sum by (cluster, keyspace, level) (increase(fulcrum_router_calls_failed_total[2m]))
            - sum by (cluster, keyspace, level) (increase(fulcrum_router_calls_recovered_total[2m])), 0
          ))

      - record: keyspace:fulcrum_failed_calls:ratio_rate2m
        expr: >-
          clamp(
            keyspace:fulcrum_failed_calls:increase2m
            / (sum by (cluster, keyspace) (increase(fulcrum_router_calls_total[2m])) > 0), 0, 1
          )

      # A share stays high after the healing. The problem therefore begins only if a running router reports new failures
      # in its latest scrape, and did so 30 s earlier. It ends when the share falls.
      - record: kind:fulcrum_problem
        labels: { kind: failed_calls }
        expr: >-
          group by (cluster) (
            keyspace:fulcrum_failed_calls:ratio_rate2m > 0.01
            and keyspace:fulcrum_failed_calls:increase2m >= 5
            and on (cluster, keyspace) sum by (cluster, keyspace, level) (irate(fulcrum_router_calls_failed_total[2m]))
            > sum by (cluster, keyspace, level) (irate(fulcrum_router_calls_recovered_total[2m]))
            and on (cluster, keyspace) (
              irate(fulcrum_router_calls_failed_total[2m]) > 0
              and on (cluster, keyspace, instance) irate(fulcrum_router_calls_failed_total[2m] offset 30s) > 0
              and fulcrum_router_calls_failed_total
            )
            unless on (cluster, keyspace) last_over_time(group:fulcrum_outage_reason[30s])
            unless on (cluster) last_over_time(kind:fulcrum_problem{kind="service_down", service="shard-node"}[30s])
            unless on (cluster) cluster:fulcrum_restarting
          )
          or group by (cluster) (kind:fulcrum_problem{kind="failed_calls"})
          and on (cluster) keyspace:fulcrum_failed_calls:ratio_rate2m > 0.01

      # A transaction waits for its other groups, which can belong to any keyspace.
      - record: kind:fulcrum_problem
        labels: { kind: in_doubt }
        expr: >-
          group by (cluster) (fulcrum_shard_node_transactions_in_doubt_oldest_seconds > 10)
          unless on (cluster) (group:fulcrum_outage_reason or cluster:fulcrum_restarting)

      - record: kind:fulcrum_problem
        labels: { kind: slow_calls }
        expr: >-
          sum by (cluster) (rate(fulcrum_router_calls_slow_total[2m]))
          > 6 * 0.01 * sum by (cluster) (rate(fulcrum_router_request_duration_seconds_count[2m]))

      - record: kind:fulcrum_problem
        labels: { kind: watch_lag }
        expr: >-
          max by (cluster, keyspace) (fulcrum_router_watch_lag_seconds)
          > min by (cluster, keyspace) (fulcrum_shard_node_history_safe_lag_seconds)
          unless on (cluster, keyspace) last_over_time(group:fulcrum_outage_reason[2m])

      # The error can precede the first scrape of a router, so a first sample above 0 counts too.
      - record: kind:fulcrum_problem
        labels: { kind: watch_compacted }
        expr: >-
          group by (cluster, keyspace) (
            increase(fulcrum_router_watches_ended_total{cause="compacted"}[15m]) > 0
            or fulcrum_router_watches_ended_total{cause="compacted"} > 0
            unless last_over_time(fulcrum_router_watches_ended_total{cause="compacted"}[1d] offset 15m)
          )

      # Step 2: incidents. The value is the number of the incident. A problem keeps its number, also over a gap of
      # 2 minutes while the incident pages. A new problem takes the number of one that began in the last 90 s, or else
      # the next number.
      - record: problem:fulcrum_incident
        expr: >-
          problem:fulcrum_incident and kind:fulcrum_problem
          or last_over_time(problem:fulcrum_incident[2m]) and kind:fulcrum_problem
          and ignoring (incident) (
            last_over_time(incident:fulcrum_problem[2m]) and on (cluster, incident) ALERTS{alertstate="firing"}
          )
          or 0 * kind:fulcrum_problem + on (cluster) group_left () (
            max by (cluster) (
              problem:fulcrum_incident
              unless problem:fulcrum_incident == last_over_time(problem:fulcrum_incident[2m] offset 90s)
            )
            or max by (cluster) (max_over_time(problem:fulcrum_incident[10m])) + 1
            or group by (cluster) (kind:fulcrum_problem)
          )

      - record: incident:fulcrum_problem
        expr: count_values without () ("incident", problem:fulcrum_incident)

      # Step 3: pages. Each `unless` names the pages that can have the same cause. Its range gives the problem 2 minutes
      # to end after them. A page that already fires is exempt, because it would begin again later.
      - alert: FulcrumDiskFull
        expr: >-
          count by (cluster, kind, incident) (
            incident:fulcrum_problem{kind="disk_space"} and on (cluster, instance) fulcrum_shard_node_disk_full == 1
          )
          unless on (cluster, incident) ALERTS{alertstate="firing", alertname="FulcrumDiskAlmostFull"}
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} shard-nodes of {{ $labels.cluster }} have a full disk: groups continue without them, or reject new data"
          description: &problems >-
            Problems:
            {{- range $index, $problem := printf "incident:fulcrum_problem{cluster=%q, incident=%q}"
            $labels.cluster $labels.incident | query
            | sortByLabel "service" | sortByLabel "instance" | sortByLabel "keyspace" | sortByLabel "kind" }}
            {{- if $index }},{{ end }} {{ .Labels.kind }}
            {{- with or .Labels.instance .Labels.keyspace .Labels.service }} {{ . }}{{ end }}
            {{- end }}
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/disk-almost-full.md'

      - alert: FulcrumDiskAlmostFull
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="disk_space"})
          unless on (cluster, incident) last_over_time(ALERTS{alertname="FulcrumDiskFull"}[10m])
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} shard-nodes of {{ $labels.cluster }} are running out of disk space"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/disk-almost-full.md'

      - alert: FulcrumDiskUnhealthy
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="disk_hangs"})
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~"outage|failed_calls"}[2m])
            unless on (cluster, incident) ALERTS{alertstate="firing", kind="disk_hangs"}
          )
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "an fsync is overdue at {{ $value }} shard-nodes of {{ $labels.cluster }}: they stop leading their groups"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/fsync-slow.md'

      # An outage keeps its first reason, and thus its page. One group must reject writes for 30 s: `for` would add up
      # the failovers of different groups. A disk explains an outage only if no shard-node has stopped with it.
      - record: incident:fulcrum_outage_reason
        expr: >-
          incident:fulcrum_outage_reason and on (cluster, kind, incident) incident:fulcrum_problem
          or min by (cluster, kind, incident) (
            incident:fulcrum_problem{kind="outage"} * on (cluster, keyspace) group_left () min by (cluster, keyspace) (
              group:fulcrum_outage_reason
              and group:fulcrum_outage_reason offset 15s and group:fulcrum_outage_reason offset 30s
              unless on (cluster, keyspace, group) fulcrum_shard_node_leaderless_needs_forced_start == 1
            )
          )
          unless on (cluster, incident)
          last_over_time(ALERTS{alertstate="firing", kind=~"service_down"}[2m])
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~"disk_.*"}[2m])
            unless on (cluster, incident) incident:fulcrum_problem{service="shard-node"}
          )

      - alert: FulcrumMajorityLost
        expr: incident:fulcrum_outage_reason == 1
        labels: { severity: page }
        annotations:
          summary: "groups of {{ $labels.cluster }} have lost the majority of their voters: they reject writes"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/majority-lost.md'

      - alert: FulcrumInSyncBelowMinimum
        expr: incident:fulcrum_outage_reason == 2
        labels: { severity: page }
        annotations:
          summary: "groups of {{ $labels.cluster }} have fewer in-sync replicas than min_in_sync: they reject writes"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/in-sync-below-minimum.md'

      - alert: FulcrumGroupWithoutPrimary
        expr: incident:fulcrum_outage_reason == 3
        labels: { severity: page }
        annotations:
          summary: "groups of {{ $labels.cluster }} have no primary that serves requests"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/group-without-primary.md'

      - alert: FulcrumWriteQuorumLost
        expr: incident:fulcrum_outage_reason == 4
        labels: { severity: page }
        annotations:
          summary: "leaderless groups of {{ $labels.cluster }} do not reach the write quorum: they reject writes"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/write-quorum-lost.md'

      - alert: FulcrumServiceDown
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="service_down"})
          unless on (cluster, incident) ALERTS{alertstate="firing", kind="outage"}
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "no shard-node or no router of {{ $labels.cluster }} responds: the cluster does not serve its clients"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/process-down.md'

      # The offset keeps the short stops of a rolling restart from adding up to 1 minute.
      - alert: FulcrumProcessDown
        expr: >-
          count by (cluster, kind, incident) (
            incident:fulcrum_problem{kind="process_down"} and incident:fulcrum_problem offset 45s
          )
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~"service_down|outage|disk_hangs|failed_calls|in_doubt"}[2m])
            unless on (cluster, incident) ALERTS{alertstate="firing", kind="process_down"}
          )
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} processes of {{ $labels.cluster }} do not respond"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/process-down.md'

      - alert: FulcrumMetadataUnreachable
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="metadata"})
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~"service_down|outage|failed_calls"}[2m])
            unless on (cluster, incident) ALERTS{alertstate="firing", kind="metadata"}
          )
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "the metadata store of {{ $labels.cluster }} does not respond: only raft and paxos groups can fail over"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/metadata-unreachable.md'

      # The range is longer here, because the problem outlasts the failures by 2 minutes.
      - alert: FulcrumRequestErrors
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="failed_calls"})
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~".*_down|outage|disk_.*|metadata|in_doubt"}[3m])
            unless on (cluster, incident) ALERTS{kind="failed_calls"}
          )
        labels: { severity: page }
        annotations:
          summary: "more than 1 % of the calls to a keyspace of {{ $labels.cluster }} fail"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/request-errors.md'

      - alert: FulcrumTransactionInDoubt
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="in_doubt"})
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~".*_down|outage|disk_.*|failed_calls"}[2m])
            unless on (cluster, incident) ALERTS{alertstate="firing", kind="in_doubt"}
          )
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "a transaction in {{ $labels.cluster }} has been in doubt for more than 10 s and keeps its locks"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/transaction-in-doubt.md'

      # The page begins only while the latest scrape has slow calls.
      - alert: FulcrumLatencyBudgetBurns
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="slow_calls"})
          and on (cluster) (
            (
              cluster:fulcrum_slow_calls:ratio_rate1h > 14.4 * 0.01
              and cluster:fulcrum_slow_calls:ratio_rate5m > 14.4 * 0.01
              or cluster:fulcrum_slow_calls:ratio_rate6h > 6 * 0.01
              and cluster:fulcrum_slow_calls:ratio_rate30m > 6 * 0.01
            )
            and cluster:fulcrum_answered_calls:rate5m > 1
            and sum by (cluster) (irate(fulcrum_router_calls_slow_total[2m]) and fulcrum_router_calls_slow_total)
            > 6 * 0.01 * sum by (cluster) (irate(fulcrum_router_request_duration_seconds_count[2m]))
            or ALERTS{alertstate="firing", kind="slow_calls"}
          )
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~".*_down|outage|disk_.*|failed_calls|in_doubt"}[2m])
            unless on (cluster, incident) ALERTS{alertstate="firing", kind="slow_calls"}
          )
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "too many calls to {{ $labels.cluster }} miss their latency goal"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/latency-budget-burns.md'

      # The rule has no `for`, because the other half of the history can last only seconds.
      - alert: FulcrumWatchFallsBehind
        expr: >-
          count by (cluster, kind, incident) (incident:fulcrum_problem{kind="watch_lag"})
          unless on (cluster, incident) (
            last_over_time(ALERTS{alertstate="firing", kind=~"service_down|outage|failed_calls|watch_compacted"}[2m])
            unless on (cluster, incident) ALERTS{alertstate="firing", kind="watch_lag"}
          )
        labels: { severity: page }
        annotations:
          summary: "a watch of {{ $labels.cluster }} is behind by over half of the history"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/watch-falls-behind.md'

      - alert: FulcrumWatchCompacted
        expr: count by (cluster, kind, incident) (incident:fulcrum_problem{kind="watch_compacted"})
        labels: { severity: page }
        annotations:
          summary: "a watch of {{ $labels.cluster }} failed with COMPACTED: its client has missed changes"
          description: *problems
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/watch-falls-behind.md'

      # The last two conditions appear long after their cause, so they belong to no incident.
      - alert: FulcrumRebuildBlocked
        expr: >-
          max by (cluster) (fulcrum_placement_rebuild_blocked) == 1
          unless on (cluster) ALERTS{alertstate="firing", kind=~"outage|disk_.*|failed_calls"}
          unless on (cluster) kind:fulcrum_problem{service="shard-node"}
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "groups of {{ $labels.cluster }} are under-replicated and cannot be rebuilt"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/under-replicated.md'

      # An old primary reports its lost writes when it returns. If its failure has paged, only the ticket follows.
      - alert: FulcrumAcknowledgedWritesLost
        expr: >-
          group by (cluster) (
            fulcrum_router_open_lost_writes > 0
            unless on (cluster, keyspace, group) last_over_time(fulcrum_router_open_lost_writes[1h] offset 5m) > 0
          )
          unless on (cluster) (
            last_over_time(ALERTS{alertstate="firing", kind=~".*_down|outage|disk_hangs|failed_calls|in_doubt"}[10m])
          )
          or group by (cluster) (ALERTS{alertstate="firing", alertname="FulcrumAcknowledgedWritesLost", severity="page"})
          and on (cluster) last_over_time(fulcrum_router_open_lost_writes[5m]) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }} lost writes that were acknowledged, or may have been"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/acknowledged-writes-lost.md'

  - name: independent alerts
    rules:
      # A supervisor can restart a process between two scrapes.
      - alert: FulcrumProcessRestarts
        expr: >-
          max by (cluster, service, instance) (
            changes(process_start_time_seconds{service=~"shard-node|router|coordinator"}[30m])
          ) >= 3
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.service }} {{ $labels.instance }} of {{ $labels.cluster }} has restarted {{ $value }} times in 30 minutes"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/process-down.md'

      # A node that has a connection to a scraped one is running. A failed scrape hides its name too, but pages.
      - alert: FulcrumTargetMissing
        expr: >-
          group by (cluster, shard_node) (label_join(fulcrum_shard_node_link_up == 1, "shard_node", "", "peer"))
          unless on (cluster, shard_node) fulcrum_shard_node_info
          unless on (cluster) up{service="shard-node"} == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.shard_node }} of {{ $labels.cluster }} is running, but is no target of Prometheus"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/process-down.md'

      - record: shard_node:fulcrum_clock_offset:seconds
        expr: >-
          abs(fulcrum_shard_node_clock_seconds - timestamp(fulcrum_shard_node_clock_seconds))
          * on (cluster, instance) group_left (shard_node) fulcrum_shard_node_info

      # A scrape ends after 10 s, so a slow one cannot fire the alert. The range keeps a short error visible.
      - alert: FulcrumClockOff
        expr: max by (cluster, shard_node) (max_over_time(shard_node:fulcrum_clock_offset:seconds[5m])) > 10
        labels: { severity: ticket }
        annotations:
          summary: "the clock of {{ $labels.shard_node }} of {{ $labels.cluster }} is off by {{ $value | humanizeDuration }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/clock-off.md'

      - alert: FulcrumUnderReplicated
        # A voter on probation stays in sync, so placement does not count it.
        expr: |
          max by (cluster) (fulcrum_placement_under_replicated_groups) > 0
          or sum by (cluster) (fulcrum_shard_node_replicas_on_probation) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.cluster }} have fewer live in-sync replicas than their keyspace requires"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/under-replicated.md'

      - alert: FulcrumReplicasShareZone
        expr: max by (cluster) (fulcrum_placement_concentrated_groups) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.cluster }} have at least half of their replicas in one zone"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/replicas-share-zone.md'

      # The range bridges a change of the node that runs placement.
      - alert: FulcrumZoneShortage
        expr: group by (cluster, keyspace, lacking) (last_over_time(fulcrum_placement_zone_shortage[1m]))
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "the zones of {{ $labels.keyspace }} in {{ $labels.cluster }} lack {{ $labels.lacking }} for its replicas"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/zone-shortage.md'

      - alert: FulcrumReplicasShareMachine
        expr: max by (cluster) (fulcrum_placement_groups_sharing_machine) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.cluster }} have two replicas on one machine"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/replicas-share-zone.md'

      # The limit is 26 hours, unless the Helm chart records another one. The range covers restarts of the routers.
      - alert: FulcrumBackupTooOld
        expr: >-
          time() - max by (cluster) (max_over_time(fulcrum_router_last_verified_backup_timestamp_seconds[1h]) > 0)
          > on (cluster) (
            max by (cluster) (cluster:backup_age_limit:seconds)
            or 26 * 3600 * group by (cluster) (max_over_time(fulcrum_router_last_verified_backup_timestamp_seconds[1h]))
          )
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "the last verified backup of {{ $labels.cluster }} is {{ $value | humanizeDuration }} old"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/backup-too-old.md'

      # Only a cluster with a recorded limit is expected to have backups.
      - alert: FulcrumBackupMissing
        expr: >-
          max by (cluster) (cluster:backup_age_limit:seconds)
          unless on (cluster) fulcrum_router_last_verified_backup_timestamp_seconds > 0
        for: 26h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }} has scheduled backups, but no verified backup"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/backup-too-old.md'

      # The continuous backup reports to one router, whose gauge is 0 after a restart. The range keeps the moment for a
      # day, unless the router's clock was ahead. The second part finds a keyspace that the moments omit.
      - alert: FulcrumRestorableMomentTooOld
        expr: >-
          time() - max by (cluster) (
            max_over_time((fulcrum_router_restorable_timestamp_seconds < time() + 60)[1d:1m]) > 0
          ) > 300
          or
          max by (cluster) (fulcrum_router_restorable_timestamp_seconds < time() + 60) - on (cluster) group_right ()
          max by (cluster, keyspace) (
            max_over_time(fulcrum_router_keyspace_restorable_timestamp_seconds{mode!="leaderless"}[2m]) < time() + 60
            or max by (cluster, keyspace) (max_over_time(fulcrum_router_keyspace_restorable_timestamp_seconds[2m])) == 0
          ) > 300
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: >-
            the newest restorable moment of {{ $labels.cluster }}
            {{ if $labels.keyspace }}lacks the writes to keyspace {{ $labels.keyspace }}{{ else }}is {{ $value | humanizeDuration }} old{{ end }}
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/restorable-moment-too-old.md'

      - alert: FulcrumQuotaAlmostFull
        expr: max by (cluster, keyspace) (fulcrum_shard_node_quota_used_ratio) >= 0.8
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "keyspace {{ $labels.keyspace }} of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its quota"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/quota-almost-full.md'

      - alert: FulcrumNodesUnbalanced
        expr: >-
          max by (cluster) (fulcrum_placement_unbalanced) == 1
          unless on (cluster) sum by (cluster) (increase(fulcrum_placement_rebuilds_done_total[5m])) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "the nodes of {{ $labels.cluster }} are unbalanced, and balancing makes no progress"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/nodes-unbalanced.md'

      - alert: FulcrumHotSlot
        expr: >-
          (sum by (cluster, keyspace, slot) (fulcrum_shard_node_hot_slot_requests_per_second) > 1000)
          / on (cluster, keyspace) group_left sum by (cluster, keyspace) (fulcrum_shard_node_key_requests_per_second)
          > 0.25
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "slot {{ $labels.slot }} receives {{ $value | humanizePercentage }} of the requests of {{ $labels.keyspace }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/hot-slot.md'

      - alert: FulcrumSplitStuck
        expr: >-
          max by (cluster) (max_over_time(fulcrum_placement_splits_wanted[2m])) > 0
          unless on (cluster) sum by (cluster) (increase(fulcrum_shard_node_splits_total{outcome="decided"}[5m])) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "groups in {{ $labels.cluster }} need a split, and no split succeeds"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/split-stuck.md'

      # A single long pause, for example during a failover, is normal.
      - alert: FulcrumSplitPausesLong
        expr: >-
          sum by (cluster) (increase(fulcrum_shard_node_split_seconds_count[15m]))
          - sum by (cluster) (increase(fulcrum_shard_node_split_seconds_bucket{le="0.5"}[15m])) >= 3
        labels: { severity: ticket }
        annotations:
          summary: "splits in {{ $labels.cluster }} repeatedly pause slots for more than 500 ms"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/split-stuck.md'

      # The range keeps the alert firing while the only router restarts.
      - alert: FulcrumAcknowledgedWritesLost
        expr: max by (cluster, keyspace, group) (last_over_time(fulcrum_router_open_lost_writes[5m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.group }} of {{ $labels.keyspace }} lost writes that were acknowledged, or may have been"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/acknowledged-writes-lost.md'

      - alert: FulcrumReplicationLag
        expr: max by (cluster, keyspace, peer) (fulcrum_shard_node_replication_lag_seconds) > 5
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} is {{ $value | humanizeDuration }} behind in {{ $labels.keyspace }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/replication-lag.md'

      # The histogram observes only reads that return more than one value. Prometheus 3 stores the bound 8 as "8.0".
      - alert: FulcrumSiblingsPileUp
        expr: >-
          sum by (cluster, keyspace) (rate(fulcrum_shard_node_sibling_entries_bucket{le="+Inf"}[5m]))
          > sum by (cluster, keyspace) (rate(fulcrum_shard_node_sibling_entries_bucket{le=~"8|8.0"}[5m])) + 0.001
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "reads of {{ $labels.keyspace }} keep returning keys with more than 8 siblings; the limit is 64"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/siblings-pile-up.md'

      # The drops after a single partition leave the window before the alert fires.
      - alert: FulcrumConcurrentWritesDropped
        expr: sum by (cluster, keyspace) (rate(fulcrum_concurrent_writes_dropped_total[5m])) > 0.1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "the replicas of {{ $labels.keyspace }} drop {{ $value | humanize }} concurrent writes per second under last_writer_wins"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/concurrent-writes-dropped.md'

      # The backlog of a healthy replica holds the writes of a few seconds, which can be many. The rule therefore also
      # requires that the backlog is older than a minute.
      - alert: FulcrumRepairBacklog
        expr: >-
          max by (cluster, keyspace, peer) (fulcrum_shard_node_repair_backlog) > 10000
          and on (cluster, keyspace, peer)
          max by (cluster, keyspace, peer) (fulcrum_shard_node_garbage_collection_blocked_seconds) > 60
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} lacks up to {{ $value | humanize }} writes of {{ $labels.keyspace }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/repair-backlog.md'

      - alert: FulcrumGarbageCollectionBlocked
        expr: max by (cluster, keyspace, peer) (fulcrum_shard_node_garbage_collection_blocked_seconds) > 3600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} has blocked the garbage collection of {{ $labels.keyspace }} for {{ $value | humanizeDuration }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/garbage-collection-blocked.md'

      - alert: FulcrumMembersLostData
        expr: count by (cluster) (max by (cluster, group) (fulcrum_shard_node_leaderless_needs_forced_start) == 1)
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.cluster }} may have lost acknowledged writes, and wait for a forced start"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/members-lost-data.md'

      # The scrub runs once a day, so the alert lasts for a day. A first sample above 0 also fires it.
      - alert: FulcrumScrubDifferences
        expr: >-
          sum by (cluster, keyspace) (
            increase(fulcrum_shard_node_scrub_differences_total[1d]) > 0
            or (fulcrum_shard_node_scrub_differences_total > 0 unless fulcrum_shard_node_scrub_differences_total offset 1d)
          )
        labels: { severity: ticket }
        annotations:
          summary: "the scrub found differences between the replicas of {{ $labels.keyspace }}: a disk is faulty, or this is a bug"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/scrub-differences.md'

      - alert: FulcrumFsyncSlow
        expr: >-
          instance:fulcrum_fsync_seconds:p99_5m > 0.1
          and on (cluster, instance) sum by (cluster, instance) (rate(fulcrum_shard_node_fsync_seconds_count[5m])) > 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "1 of 100 fsyncs at {{ $labels.instance }} takes longer than {{ $value | humanizeDuration }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/fsync-slow.md'

      - alert: FulcrumClusterNeedsDisks
        expr: max by (cluster) (fulcrum_placement_needs_disks) == 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }} needs more disks: replicas that must move find no room"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/disk-almost-full.md'

      - alert: FulcrumHistoryShortened
        expr: max by (cluster, instance, keyspace) (max_over_time(fulcrum_shard_node_history_lacks_space[10m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} lacks disk space for the change history of {{ $labels.keyspace }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/disk-almost-full.md'

      # Fires for an hour after a node has found damage, and as long as it keeps a damaged replica or damaged files.
      - alert: FulcrumDataDamaged
        expr: >-
          max by (cluster, instance) (fulcrum_shard_node_damaged_replicas) > 0
          or max by (cluster, instance) (fulcrum_shard_node_damaged_files_kept) > 0
          or max by (cluster, instance) (increase(fulcrum_shard_node_damaged_files_total[1h])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has found damage in its files: check its disk"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/data-damaged.md'

      # A shard-node that reaches etcd relays the calls of the other processes.
      - alert: FulcrumMetadataUnreachable
        expr: >-
          sum by (cluster) (rate(fulcrum_shard_node_metadata_calls_total{outcome!="answered"}[2m])) > 0
          or max by (cluster) (fulcrum_metadata_disconnected) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "processes of {{ $labels.cluster }} cannot reach the metadata store"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/metadata-unreachable.md'

      # A pending pod is no scrape target, so the placement leader also asks the members. Only the Helm chart's number
      # reveals a member that was removed and not added again.
      - alert: FulcrumMetadataMemberMissing
        expr: >-
          group by (cluster) (
            fulcrum_placement_metadata_members_silent > 0
            or up{service="metadata"} == 0
            or etcd_server_has_leader == 0
            or (fulcrum_placement_metadata_members > 0) < on (cluster) group_left cluster:metadata_members:expected
          )
          unless on (cluster) kind:fulcrum_problem{kind="metadata"}
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "the etcd of {{ $labels.cluster }} lacks a member: another failure can stop it"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/metadata-unreachable.md'

      - alert: FulcrumMetadataFillsUp
        expr: >-
          max by (cluster) (fulcrum_placement_metadata_used_bytes / (fulcrum_placement_metadata_quota_bytes > 0)) > 0.5
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "the etcd of {{ $labels.cluster }} has used {{ $value | humanizePercentage }} of its quota"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/metadata-fills-up.md'

      - alert: FulcrumMetadataRolledBack
        expr: max by (cluster) (fulcrum_metadata_rolled_back) > 0
        labels: { severity: page }
        annotations:
          summary: "the metadata store of {{ $labels.cluster }} was restored from an older state: keyspaces, tokens and placement cannot change until it is repaired"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/metadata-rolled-back.md'

      - alert: FulcrumInvalidAborts
        expr: sum by (cluster) (fulcrum_shard_node_invalid_aborts_total) > 0
        labels: { severity: page }
        annotations:
          summary: "a committed transaction in {{ $labels.cluster }} received an abort request: this is a bug"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/invalid-aborts.md'

      # A router starts with the counter of every reason at 0. A first sample above 0 therefore also fires the alert.
      - alert: FulcrumReceiptViolated
        expr: >-
          sum by (cluster, reason) (
            increase(fulcrum_router_receipts_violated_total[15m]) > 0
            or fulcrum_router_receipts_violated_total > 0
            unless last_over_time(fulcrum_router_receipts_violated_total[1d] offset 15m)
          )
        labels: { severity: page }
        annotations:
          summary: "routers of {{ $labels.cluster }} withheld responses whose receipts did not prove the requested level: {{ $labels.reason }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/receipt-violated.md'

      - alert: FulcrumRequestErrors
        expr: keyspace:fulcrum_failed_calls:ratio_rate2m > 0.01
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.keyspace }} fail"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/request-errors.md'

      # The certificate was not renewed in time. Processes without TLS do not have this metric.
      - alert: FulcrumCertificateExpires
        expr: min by (cluster, service, instance) (fulcrum_tls_certificate_expires_seconds) - time() < 14 * 86400
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "the certificate of {{ $labels.service }} {{ $labels.instance }} of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/certificate-expires.md'
      - alert: FulcrumCertificateExpires
        expr: min by (cluster) (fulcrum_tls_certificate_expires_seconds) - time() < 2 * 86400
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "a certificate of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/certificate-expires.md'

      # A cluster stays open until its transition to TLS is finished.
      - alert: FulcrumPlainTextAccepted
        expr: sum by (cluster) (fulcrum_tls_accepts_plain_text) > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} processes of {{ $labels.cluster }} accept plain text: finish closing the cluster, or choose an open one"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/plain-text-accepted.md'

      # Excludes peers that disconnect before the handshake, such as port probes, because they were not rejected.
      - alert: FulcrumConnectionsRefused
        expr: sum by (cluster, service, reason) (rate(fulcrum_tls_refused_total{reason!="hung_up"}[5m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} connections per second to {{ $labels.service }}s of {{ $labels.cluster }} are rejected: {{ $labels.reason }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/connections-refused.md'

      # A service without the internal secret makes few calls, but its replicas fall behind. One such rejected call
      # therefore fires the alert.
      - alert: FulcrumCallsRejected
        expr: >-
          sum by (cluster, service, reason) (rate(fulcrum_auth_refused_total[5m])) > 1
          or sum by (cluster, service, reason) (rate(fulcrum_auth_refused_total{reason="not_internal"}[5m])) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} calls per second to {{ $labels.service }}s of {{ $labels.cluster }} are rejected: {{ $labels.reason }}"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/calls-rejected.md'

      - alert: FulcrumTokensUnreadable
        expr: max by (cluster) (fulcrum_auth_tokens_unreadable) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "processes of {{ $labels.cluster }} cannot read the tokens in the metadata store: revocations have no effect"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/tokens-unreadable.md'

      - alert: FulcrumConnectionsFull
        expr: sum by (cluster, service) (rate(fulcrum_connections_refused_total[5m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.service }}s of {{ $labels.cluster }} are at their connection limit: they reject {{ $value | humanize }} connections per second"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/connections-full.md'

      - alert: FulcrumLatencyBudgetBurns
        expr: >-
          cluster:fulcrum_slow_calls:ratio_rate3d > 0.01
          and on (cluster) cluster:fulcrum_slow_calls:ratio_rate6h > 0.01
          and on (cluster) cluster:fulcrum_answered_calls:rate6h > 1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.cluster }} missed the latency goal in the last 3 days"
          runbook_url: '{{ or $externalLabels.runbook_base "docs/runbooks" }}/latency-budget-burns.md'
