{{- /*
Checks before an upgrade. Helm applies nothing if one of them fails. The hooks exist only if Helm can read the cluster,
because tools that use `helm template` would also run them before the installation.
*/ -}}
{{- $name := include "fulcrum.fullname" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-shard-node" $name) -}}
{{- if and .Release.IsUpgrade $running }}
{{- $services := include "fulcrum.services" . | fromJson }}
{{- $security := include "fulcrum.security" . | fromJson }}
{{- /* The Secret of the next stage does not exist yet. */}}
{{- $variables := get (include "fulcrum.stageVariables" . | fromJson) ($security.choice | default "closed") }}
{{- $settings := dict }}
{{- range $component, $values := $services }}
{{- $_ := set $settings (printf "fulcrum/%s" $component) $values.config }}
{{- if not (dig "autoscaling" "enabled" false $values) }}
{{- $kind := ternary "StatefulSet" "Deployment" (eq $component "shard-node") }}
{{- include "fulcrum.checkScaleOwner" (dict "root" $ "kind" $kind "name" (printf "%s-%s" $name $component) "replicas" $values.replicas) }}
{{- end }}
{{- end }}
# The ConfigMaps still have the old settings, so the new ones come from annotations.
{{ include "fulcrum.hookPod" (dict "root" $ "name" "check-settings" "hook" "pre-upgrade" "weight" -2 "seconds" 600 "annotations" $settings) }}
  containers:
    {{- range $component, $values := $services }}
    {{- $own := dict "root" $ "component" $component "port" 7400 "values" $values }}
    - name: {{ $component }}
      image: {{ include "fulcrum.image" (dict "root" $ "image" $.Values.image) }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      command: [fulcrum-{{ $component }}, --check]
      args:
        {{- if eq $component "shard-node" }}
        - --node=1
        - --data-dir=/var/lib/fulcrum/data
        - --advertise=localhost:7400
        {{- end }}
        {{- include "fulcrum.flags" $own | nindent 8 }}
      env:
        {{- if $security.staged }}
        {{- range $key, $value := ternary $variables (omit $variables "FULCRUM__TLS__TRANSITION") $security.stagedPorts }}
        - {name: {{ $key }}, value: {{ $value | quote }}}
        {{- end }}
        {{- end }}
        {{- include "fulcrum.env" $own | nindent 8 }}
      {{- include "fulcrum.hookResources" . | nindent 6 }}
      securityContext:
        {{- include "fulcrum.containerSecurity" (dict "values" $.Values.router) | nindent 8 }}
      volumeMounts:
        - {name: {{ $component }}, mountPath: /etc/fulcrum/config, readOnly: true}
    {{- end }}
  volumes:
    {{- range $component, $values := $services }}
    - name: {{ $component }}
      downwardAPI:
        items: [{path: settings.toml, fieldRef: {fieldPath: "metadata.annotations['fulcrum/{{ $component }}']"}}]
    {{- end }}
{{- /* Another number of pods may replace a node that is down. Fewer nodes per pod may let a pending pod fit its machine. */}}
{{- $size := include "fulcrum.runningSize" . | fromJson }}
{{- $mayRepair := or (ne (int $size.replicas) (int .Values.shardNode.replicas)) (gt (int $size.nodesPerPod) (int .Values.shardNode.nodesPerPod)) }}
{{- /* No pod has started if the installation failed before it had certificates, for example with a wrong image. */}}
{{- $neverRan := and $security.generated $security.clientTls (not (lookup "v1" "Secret" .Release.Namespace (print $name "-client"))) }}
{{- if not (or .Values.shardNode.rollout.force $mayRepair $neverRan) }}
---
{{ include "fulcrum.clientPod" (dict "root" $ "name" "await-nodes" "hook" "pre-upgrade" "weight" -1 "seconds" .Values.shardNode.rollout.waitSeconds "script" "files/await-nodes.sh") }}
{{- end }}
{{- end }}

{{- /*
Helm 4 cannot change a number of pods that `kubectl scale` or an autoscaler has set. It would notice that only after the
hooks have drained nodes.
*/ -}}
{{- define "fulcrum.checkScaleOwner" -}}
{{- $running := lookup "apps/v1" .kind .root.Release.Namespace .name -}}
{{- $owners := dig "metadata" "managedFields" list $running -}}
{{- $isServerSide := false -}}
{{- range $owners -}}
{{- $isServerSide = or $isServerSide (and (eq .manager "helm") (eq .operation "Apply")) -}}
{{- end -}}
{{- range $at, $owner := $owners -}}
{{- $ownsScale := and (ne $owner.manager "helm") (hasKey (dig "fieldsV1" "f:spec" dict $owner) "f:replicas") -}}
{{- if and $isServerSide $ownsScale (ne (int $running.spec.replicas) (int $.replicas)) -}}
{{- $path := printf "/metadata/managedFields/%d" $at -}}
{{- $patch := list (dict "op" "test" "path" (print $path "/fieldsV1/f:spec/f:replicas") "value" dict) (dict "op" "remove" "path" $path) -}}
{{- fail (printf "%s has scaled %s to %v pods, so Helm cannot set %v; nothing was changed; run this command and repeat the upgrade:\nkubectl -n %s patch %s %s --type json -p '%s'" $owner.manager $.name $running.spec.replicas $.replicas $.root.Release.Namespace (lower $.kind) $.name (toJson $patch)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
