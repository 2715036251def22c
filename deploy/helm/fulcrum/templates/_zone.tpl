{{/* Zones of shard-nodes and routers. Both must use the same source. */}}

{{/* The field of a pod that names its zone. Empty without zones, and if an init container reads the zone. */}}
{{- define "fulcrum.zoneField" -}}
{{- if eq .Values.shardNode.zoneFrom "nodeName" -}}
spec.nodeName
{{- else if eq .Values.shardNode.zoneFrom "podLabel" -}}
metadata.labels['{{ .Values.shardNode.zoneLabel }}']
{{- end -}}
{{- end -}}

{{- define "fulcrum.readsZone" -}}
{{- if and (eq .root.Values.shardNode.zoneFrom "nodeLabel") (ne .component "coordinator") }}yes{{ end -}}
{{- end -}}

{{/* Pods cannot see the labels of their machine, so an init container asks the API. Only it receives a token. */}}
{{- define "fulcrum.zoneReader" -}}
{{- $shardNode := .root.Values.shardNode }}
{{- if eq $shardNode.zoneFrom "nodeLabel" }}
initContainers:
  - name: zone
    image: {{ include "fulcrum.inRegistry" (dict "root" .root "name" $shardNode.zoneImage) }}
    command: [/bin/sh, -ceu]
    args:
      - |
        {{- .root.Files.Get "files/zone.sh" | trim | nindent 8 }}
    env:
      - {name: LABEL, value: {{ $shardNode.zoneLabel | quote }}}
      - name: MACHINE
        valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
    {{- include "fulcrum.hookResources" . | nindent 4 }}
    securityContext:
      {{- include "fulcrum.containerSecurity" . | nindent 6 }}
    volumeMounts:
      - {name: zone, mountPath: /zone}
      - {name: kubernetes-api, mountPath: /api, readOnly: true}
{{- end }}
{{- end -}}

{{- define "fulcrum.zoneVolumes" }}
- {name: zone, emptyDir: {}}
- name: kubernetes-api
  projected:
    sources:
      - serviceAccountToken: {path: token, expirationSeconds: 600}
      - configMap: {name: kube-root-ca.crt}
{{- end -}}
