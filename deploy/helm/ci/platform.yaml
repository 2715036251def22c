# A platform with its own rules: a registry mirror, assigned user ids, labels, a private authority and shared monitoring.
global: {imageRegistry: registry.example.com/mirror}
userId: 0
shardNode:
  <<: &pods
    podLabels: {team: storage}
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: In, values: [databases]}]}]
    podSecurityContext: {supplementalGroups: [2000]}
    securityContext: {readOnlyRootFilesystem: false}
    extraVolumes: [{name: authorities, configMap: {name: authorities}}]
    extraVolumeMounts: [{name: authorities, mountPath: /etc/ssl/certs, readOnly: true}]
  zoneFrom: nodeLabel
router: *pods
coordinator: *pods
etcd: *pods
backup:
  <<: *pods
  target: s3://backups/fulcrum
monitoring:
  serviceMonitor:
    enabled: true
    relabelings: [{targetLabel: team, replacement: storage}]
    metricRelabelings: [{sourceLabels: [__name__], regex: "go_.*", action: drop}]
  prometheusRule: {enabled: true, disabledAlerts: [FulcrumHotSlot]}
  dashboards: {enabled: true, folder: Databases}
