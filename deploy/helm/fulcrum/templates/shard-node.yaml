{{- include "fulcrum.checkValues" . -}}
{{- $own := dict "root" $ "component" "shard-node" "port" 7401 "values" .Values.shardNode -}}
# Nodes must find each other before they are ready, so their names are published at once.
apiVersion: v1
kind: Service
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "fulcrum.selectorLabels" $own | nindent 4 }}
  ports:
    {{- range $index := until (int .Values.shardNode.nodesPerPod) }}
    {{- $suffix := include "fulcrum.indexSuffix" $index }}
    - {name: grpc{{ $suffix }}, port: {{ add 7401 $index }}, targetPort: grpc{{ $suffix }}, protocol: TCP}
    - {name: metrics{{ $suffix }}, port: {{ add 9400 $index }}, targetPort: metrics{{ $suffix }}, protocol: TCP}
    {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  serviceName: {{ include "fulcrum.fullname" . }}-shard-node
  replicas: {{ .Values.shardNode.replicas }}
  # After an outage of all nodes, each waits for others. If they started one by one, the first would wait forever.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: {{ .Values.shardNode.minReadySeconds }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .Values.shardNode.persistence.whenDeleted }}
    whenScaled: {{ .Values.shardNode.persistence.whenScaled }}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $own | nindent 6 }}
  template:
    metadata:
      {{- include "fulcrum.podMetadata" $own | nindent 6 }}
    spec:
      {{- include "fulcrum.podSpec" $own | nindent 6 }}
      {{- include "fulcrum.spread" $own | nindent 6 }}
      # The nodes first wait until the cluster can spare them. After SIGTERM, each transfers its primaries and leaves the
      # in-sync sets. It keeps its replicas.
      terminationGracePeriodSeconds: {{ add .Values.shardNode.rollout.waitSeconds .Values.shardNode.handOverSeconds 30 }}
      {{- with include "fulcrum.zoneReader" $own }}
      {{- . | trim | nindent 6 }}
      {{- end }}
      containers:
        {{- range $index := until (int .Values.shardNode.nodesPerPod) }}
        {{- $node := set (omit $own) "index" $index }}
        - name: shard-node{{ include "fulcrum.indexSuffix" $index }}
          image: {{ include "fulcrum.image" (dict "root" $ "image" $.Values.image) }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          # The number of a node must never change. The node adds its index to this number, and to its ports.
          command:
            - /bin/sh
            - -c
            {{- $zone := "" }}
            {{- if include "fulcrum.readsZone" $own }}
            {{- $zone = ` --zone "$(cat /etc/fulcrum/zone/name)"` }}
            {{- else if ne $.Values.shardNode.zoneFrom "none" }}
            {{- $zone = ` --zone "${ZONE:?is empty; add the label shardNode.zoneLabel to the pod, or change shardNode.zoneFrom}"` }}
            {{- end }}
            - rm -f /dev/shm/fulcrum-stop; exec fulcrum-shard-node --node "$(((${POD_NAME##*-} + 1) * 100))"{{ $zone }} "$@"
            - fulcrum-shard-node
          args:
            - --data-dir=/var/lib/fulcrum/data
            - --advertise=$(POD_NAME).{{ include "fulcrum.podDomain" $own }}:7401
            {{- include "fulcrum.flags" $own | nindent 12 }}
            - --index={{ $index }}
          {{- include "fulcrum.stageEnvFrom" $ | nindent 10 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- with include "fulcrum.zoneField" $ }}
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: {{ . | quote }}}}
            {{- end }}
            {{- /* With fewer machines, the 3 replicas of a group must be allowed to share one. They never share a pod. */}}
            - name: FULCRUM__SHARD_NODE__MACHINE
              valueFrom: {fieldRef: {fieldPath: {{ ternary "spec.nodeName" "metadata.name" (ge (int $.Values.distinctMachines) 3) }}}}
            - {name: FULCRUM__SHARD_NODE__NODES_PER_MACHINE, value: {{ $.Values.shardNode.nodesPerPod | quote }}}
            - {name: FULCRUM__SHARD_NODE__TIMES__HAND_OVER, value: {{ $.Values.shardNode.handOverSeconds }}s}
            {{- with include "fulcrum.nodeMemory" $.Values.shardNode }}
            - {name: FULCRUM__SHARD_NODE__MEMORY, value: {{ . }}}
            {{- end }}
            - {name: ROUTERS_AT_START, value: "$({{ include "fulcrum.fullname" $ | upper | replace "-" "_" }}_ROUTER_PORT)"}
            {{- include "fulcrum.env" $own | nindent 12 }}
          ports:
            {{- include "fulcrum.ports" $node | nindent 12 }}
          {{- include "fulcrum.probes" $node | nindent 10 }}
          lifecycle:
            preStop:
              exec:
                command:
                  - /bin/sh
                  - -c
                  - |
                    {{- $.Files.Get "files/can-stop.sh" | trim | nindent 20 }}
                  - can-stop
                  - {{ include "fulcrum.fullname" $ }}-router-can-stop:7400
                  - {{ add $.Values.shardNode.handOverSeconds 30 | quote }}
          resources:
            {{- toYaml $.Values.shardNode.resources | nindent 12 }}
          securityContext:
            {{- include "fulcrum.containerSecurity" $own | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/fulcrum}
            {{- with include "fulcrum.mounts" $own }}
            {{- . | trim | nindent 12 }}
            {{- end }}
        {{- end }}
      {{- with include "fulcrum.volumes" $own }}
      volumes:
        {{- . | trim | nindent 8 }}
      {{- end }}
  # Volume claim templates are immutable, so they must not contain labels that change with the chart.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- include "fulcrum.selectorLabels" $own | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.shardNode.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.shardNode.persistence.size }}}}
{{- if gt (int .Values.shardNode.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  maxUnavailable: {{ .Values.shardNode.podDisruptionBudget.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $own | nindent 6 }}
{{- end }}
