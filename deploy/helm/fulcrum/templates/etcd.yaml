{{- if .Values.etcd.enabled }}
{{- $own := dict "root" $ "component" "etcd" "values" .Values.etcd -}}
{{- $name := printf "%s-etcd" (include "fulcrum.fullname" .) -}}
{{- $domain := include "fulcrum.podDomain" $own -}}
{{- $tls := (include "fulcrum.security" . | fromJson).etcdTls -}}
{{- $self := dict "root" $ "host" (print "$(POD_NAME)." $domain) -}}
{{- $members := list -}}
{{- range $member := until (int .Values.etcd.replicas) -}}
{{- $url := include "fulcrum.etcdUrl" (dict "root" $ "host" (printf "%s-%d.%s" $name $member $domain) "port" "peer") -}}
{{- $members = append $members (printf "%s-%d=%s" $name $member $url) -}}
{{- end -}}
{{- /* New members would found a second cluster. The claim also knows the number after `helm uninstall`. */ -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) -}}
{{- $founded := int (dig "metadata" "annotations" "fulcrum/etcd-members" .Values.etcd.replicas $claim) -}}
{{- if ne $founded (int .Values.etcd.replicas) -}}
{{- fail (printf "etcd.replicas cannot change, because the claim data-%s-0 belongs to an etcd with etcd.replicas=%d; nothing was changed; keep that number, or restore a backup into a new release" $name $founded) -}}
{{- end -}}
# Members must find each other before they are ready.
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
    - {name: client, port: 2379, targetPort: client, protocol: TCP}
    - {name: peer, port: 2380, targetPort: peer, protocol: TCP}
    - {name: metrics, port: 2381, targetPort: metrics, protocol: TCP}
    - {name: peer-tls, port: 2382, targetPort: peer-tls, protocol: TCP}
    - {name: client-tls, port: 2383, targetPort: client-tls, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.etcd.replicas }}
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: {{ .Values.etcd.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $own | nindent 6 }}
  template:
    metadata:
      {{- include "fulcrum.podMetadata" $own | nindent 6 }}
    spec:
      {{- include "fulcrum.podSpec" $own | nindent 6 }}
      {{- include "fulcrum.spread" $own | nindent 6 }}
      terminationGracePeriodSeconds: 30
      containers:
        - name: etcd
          image: {{ include "fulcrum.image" (dict "root" $ "image" .Values.etcd.image) }}
          imagePullPolicy: {{ .Values.etcd.image.pullPolicy }}
          command: [etcd]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            {{- if $tls }}
            - --listen-client-urls=$(STORE_CLIENT_URLS)
            - --listen-peer-urls=$(STORE_PEER_URLS)
            {{- range list "" "peer-" }}
            - --{{ . }}client-cert-auth
            - --{{ . }}trusted-ca-file=/etc/fulcrum/etcd/ca.crt
            - --{{ . }}cert-file=/etc/fulcrum/etcd/tls.crt
            - --{{ . }}key-file=/etc/fulcrum/etcd/tls.key
            {{- end }}
            {{- else }}
            - --listen-client-urls=http://{{ .Values.listenAddress }}:2379
            - --listen-peer-urls=http://{{ .Values.listenAddress }}:2380
            {{- end }}
            - --listen-metrics-urls=http://{{ .Values.listenAddress }}:2381
            - --advertise-client-urls={{ include "fulcrum.etcdUrl" (set $self "port" "client") }}
            - --initial-advertise-peer-urls={{ include "fulcrum.etcdUrl" (set $self "port" "peer") }}
            - --initial-cluster={{ join "," $members }}
            - --initial-cluster-token={{ $name }}
            - --auto-compaction-mode=periodic
            - --auto-compaction-retention={{ .Values.etcd.autoCompactionRetention }}
            - --quota-backend-bytes={{ .Values.etcd.quotaBytes | int64 }}
          {{- include "fulcrum.stageEnvFrom" . | nindent 10 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # A member without data founds the cluster. While this ConfigMap exists, it joins the others instead.
            # A value of the chart would restart the remaining members while they are the last majority.
            - name: ETCD_INITIAL_CLUSTER_STATE
              valueFrom: {configMapKeyRef: {name: {{ $name }}-join, key: state, optional: true}}
            {{- if $tls }}
            # etcd would look up a peer's address in DNS, which lags behind a restart. The authority alone suffices.
            {{- /* 3.5 knows only the old name, 3.7 only the new one, and 3.6 does not start with both. */}}
            {{- if regexMatch `^v?3\.([6-9]|\d\d)` .Values.etcd.image.tag }}
            - {name: ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
            {{- else }}
            - {name: ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION, value: "true"}
            {{- end }}
            - {name: ETCDCTL_ENDPOINTS, value: "https://localhost:2383"}
            - {name: ETCDCTL_CACERT, value: /etc/fulcrum/etcd/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/fulcrum/etcd/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/fulcrum/etcd/tls.key}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379, protocol: TCP}
            - {name: peer, containerPort: 2380, protocol: TCP}
            - {name: metrics, containerPort: 2381, protocol: TCP}
            - {name: peer-tls, containerPort: 2382, protocol: TCP}
            - {name: client-tls, containerPort: 2383, protocol: TCP}
          # A member is alive without a quorum, but ready only with one. A full etcd still serves reads, and an operator
          # must reach it to free space.
          startupProbe:
            httpGet: {path: "/health?serializable=true&exclude=NOSPACE", port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: "/health?serializable=true&exclude=NOSPACE", port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: "/health?exclude=NOSPACE", port: metrics}
            periodSeconds: 5
            timeoutSeconds: 4
            failureThreshold: 2
          resources:
            {{- toYaml .Values.etcd.resources | nindent 12 }}
          securityContext:
            {{- include "fulcrum.containerSecurity" $own | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            {{- if $tls }}
            - {name: etcd-tls, mountPath: /etc/fulcrum/etcd, readOnly: true}
            {{- end }}
            {{- with .Values.etcd.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- if or $tls .Values.etcd.extraVolumes }}
      volumes:
        {{- if $tls }}
        - name: etcd-tls
          secret: {secretName: {{ include "fulcrum.etcdSecret" . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.etcd.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # This template is immutable, so Kubernetes also rejects another number from tools other than Helm.
        annotations: {fulcrum/etcd-members: {{ .Values.etcd.replicas | quote }}}
        labels:
          {{- include "fulcrum.selectorLabels" $own | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.etcd.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.etcd.persistence.size }}}}
{{- if gt (int .Values.etcd.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  maxUnavailable: {{ .Values.etcd.podDisruptionBudget.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $own | nindent 6 }}
{{- end }}
{{- end }}
