{{/* The value `security`. See "Closing an open release" in docs/guides/deploy.md. */}}

{{/*
What the values mean for encryption, as JSON:
  choice      the value `security`
  generated   the pod `setup` creates the certificates of services and clients
  tls         the services have certificates
  metricsTls  their metrics and probes are encrypted
  etcdTls     the chart's etcd has certificates
  stagedPorts the stage decides whether the services also accept plain text
  staged      the stage affects the services or etcd, so the pod `setup` runs
  clientTls   hooks and backups connect with TLS. The step to `accept` begins with routers that cannot
*/}}
{{- define "fulcrum.security" -}}
{{- $choice := .Values.security | default "" -}}
{{- $closes := ne $choice "open" -}}
{{- $own := .Values.tls.enabled -}}
{{- $tls := or $own $closes -}}
{{- $metrics := ternary .Values.tls.metrics $own (kindIs "bool" .Values.tls.metrics) -}}
{{- $etcd := and $closes .Values.etcd.enabled -}}
{{- $ports := and $closes (or (not $own) .Values.tls.transition) -}}
{{- $client := and $tls (not (and $ports (eq $choice "accept"))) -}}
{{- toJson (dict "choice" $choice "generated" (and $closes (not $own)) "tls" $tls "metricsTls" (and $tls $metrics) "etcdTls" $etcd "stagedPorts" $ports "staged" (or $ports $etcd) "clientTls" $client) -}}
{{- end -}}

{{/*
The environment variables of each stage, as JSON. The pod `setup` writes those of one stage to a Secret. etcd has further
ports for TLS, because it cannot share a peer port with plain text, and some versions cannot share a client port.
*/}}
{{- define "fulcrum.stageVariables" -}}
{{- $plain := printf "http://%s" .Values.listenAddress -}}
{{- $tls := printf "https://%s" .Values.listenAddress -}}
{{- $both := dict "STORE_TRANSITION" "etcd" "STORE_CLIENT_URLS" (printf "%s:2379,%s:2383" $plain $tls) "STORE_PEER_URLS" (printf "%s:2380,%s:2382" $plain $tls) -}}
{{- $calls := dict "STORE_SCHEME" "https" "STORE_CLIENT_PORT" "2383" "STORE_PEER_PORT" "2382" -}}
{{- if .Values.etcd.enabled -}}
{{- $calls = merge $calls (dict "FULCRUM__ETCD__CA_FILE" "/etc/fulcrum/etcd/ca.crt" "FULCRUM__ETCD__CERTIFICATE_FILE" "/etc/fulcrum/etcd/tls.crt" "FULCRUM__ETCD__KEY_FILE" "/etc/fulcrum/etcd/tls.key") -}}
{{- end -}}
{{- $accept := merge (dict "FULCRUM__TLS__TRANSITION" "accept" "STORE_SCHEME" "http" "STORE_CLIENT_PORT" "2379" "STORE_PEER_PORT" "2380") $both -}}
{{- $connect := merge (dict "FULCRUM__TLS__TRANSITION" "connect") $both $calls -}}
{{- $closed := merge (dict "STORE_TRANSITION" "off" "STORE_CLIENT_URLS" (print $tls ":2383") "STORE_PEER_URLS" (print $tls ":2382")) $calls -}}
{{- toJson (dict "accept" $accept "connect" $connect "closed" $closed) -}}
{{- end -}}

{{/* A container does not start before the pod `setup` has written this Secret. A choice changes its name. */}}
{{- define "fulcrum.stageEnvFrom" -}}
{{- with include "fulcrum.security" . | fromJson -}}
{{- if .staged -}}
envFrom: [{secretRef: {name: {{ include "fulcrum.fullname" $ }}-setup-stage{{ with .choice }}-{{ . }}{{ end }}}}]
{{- end -}}
{{- end -}}
{{- end -}}

{{/* A URL of the chart's etcd. Takes a dict with root, host, and port: `client` or `peer`. */}}
{{- define "fulcrum.etcdUrl" -}}
{{- if (include "fulcrum.security" .root | fromJson).etcdTls -}}
$(STORE_SCHEME)://{{ .host }}:$(STORE_{{ upper .port }}_PORT)
{{- else -}}
http://{{ .host }}:{{ ternary 2379 2380 (eq .port "client") }}
{{- end -}}
{{- end -}}

{{- define "fulcrum.checkExposure" -}}
{{- $security := include "fulcrum.security" . | fromJson -}}
{{- $needsToken := and .Values.auth.enabled .Values.auth.required -}}
{{- $name := include "fulcrum.fullname" . -}}
{{- $namespace := .Release.Namespace -}}
{{- /* Maps each exposed object to whether it is exposed already. */ -}}
{{- $exposed := dict -}}
{{- range $component, $values := omit (include "fulcrum.services" . | fromJson) "shard-node" -}}
{{- if eq $values.service.type "LoadBalancer" -}}
{{- $running := lookup "v1" "Service" $namespace (printf "%s-%s" $name $component) -}}
{{- $_ := set $exposed $component (eq (dig "spec" "type" "" $running) "LoadBalancer") -}}
{{- end -}}
{{- end -}}
{{- if and .Values.console.enabled .Values.console.ingress.enabled -}}
{{- $_ := set $exposed "console" (not (empty (lookup "networking.k8s.io/v1" "Ingress" $namespace (print $name "-console")))) -}}
{{- end -}}
{{- if and $exposed (not $security.tls) -}}
{{- fail "security=open encrypts no connection, so the chart creates no LoadBalancer and no Ingress; remove them, or close the release" -}}
{{- end -}}
{{- if and $exposed $security.generated (ne .Values.tls.clientCertificates "required") (not $needsToken) -}}
{{- fail "clients need neither a certificate nor a token, so the chart creates no LoadBalancer and no Ingress; remove them, or set tls.clientCertificates=required or auth.required" -}}
{{- end -}}
{{- /* An exposed release must be able to close. Every namespace has this ConfigMap, so it shows that Helm sees the cluster. */ -}}
{{- $isOpen := and $security.stagedPorts (has $security.choice (list "accept" "connect")) (not $needsToken) -}}
{{- if and $isOpen (has false (values $exposed)) (lookup "v1" "ConfigMap" $namespace "kube-root-ca.crt") -}}
{{- fail (printf "security=%s accepts clients without a certificate, so the chart adds no LoadBalancer and no Ingress; nothing was changed; add them after security=closed" $security.choice) -}}
{{- end -}}
{{- end -}}

{{/* Stops Helm before it locks out clients, or leaves a release open in silence. `helm template` sees no release. */}}
{{- define "fulcrum.checkStage" -}}
{{- $security := include "fulcrum.security" . | fromJson -}}
{{- $name := include "fulcrum.fullname" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $guide := `See "Closing an open release" in docs/guides/deploy.md` -}}
{{- $record := print $name "-setup-stage" -}}
{{- $recorded := lookup "v1" "Secret" $namespace $record | dig "data" "STAGE" "" | b64dec -}}
{{- $running := lookup "apps/v1" "StatefulSet" $namespace (print $name "-shard-node") -}}

{{- /* The current stage. It is empty for a new release, and for volumes of unknown origin. */ -}}
{{- $stage := "" -}}
{{- if $running -}}
{{- $container := first $running.spec.template.spec.containers -}}
{{- $source := $container.envFrom | default (list dict) | first | dig "secretRef" "name" "" -}}
{{- $stage = hasPrefix $record $source | ternary (trimPrefix $record $source | trimPrefix "-" | default $recorded) "open" -}}
{{- $env := dict -}}
{{- range $container.env }}{{ $_ := set $env .name .value }}{{ end -}}
{{- $isInTransition := and (has $stage (list "accept" "connect")) (not $env.FULCRUM__TLS__TRANSITION) -}}
{{- if and .Values.tls.enabled (not $security.stagedPorts) (or $isInTransition (not $env.FULCRUM__TLS__CERT)) -}}
{{- fail (printf "tls.enabled would lock out the clients that use plain text; nothing was changed; set tls.transition=true, and begin with security=accept. %s" $guide) -}}
{{- end -}}
{{- $wasGenerated := toJson $running.spec.template.spec.volumes | contains (print $name "-setup-service") -}}
{{- if and $env.FULCRUM__TLS__CERT $security.tls (ne $wasGenerated $security.generated) (not .Values.tls.trustBundle.configMap) -}}
{{- fail "changing tls.enabled would replace the authority, and lock out all clients; nothing was changed; keep the release's values for tls, or first set tls.trustBundle to both authorities" -}}
{{- end -}}
{{- else if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-shard-node-0" $name) -}}
{{- $stage = $recorded -}}
{{- if and $security.staged (not $recorded) (not $security.choice) -}}
{{- fail (printf "the volumes are older than this release, and may belong to an open one; nothing was changed. Choose:\n  --set security=closed if they have no data\n  --set security=accept or security=open otherwise\n%s" $guide) -}}
{{- end -}}
{{- else if and $security.staged (has $security.choice (list "accept" "connect")) (lookup "v1" "ConfigMap" $namespace "kube-root-ca.crt") -}}
{{- fail "a new release needs no transition; nothing was changed; remove the value security, or choose open" -}}
{{- end -}}

{{- $stages := dict "open" 0 "accept" 1 "connect" 2 "closed" 3 -}}
{{- $wanted := $security.choice | default "closed" -}}
{{- $isStale := or (and (not $stage) (ne $recorded $wanted)) (and (eq $stage "open") (ne $recorded "accept")) -}}
{{- if and $recorded $isStale (or $security.staged (not $stage)) -}}
{{- fail (printf "an earlier installation has left the stage %s; nothing was changed; run this command, and try again:\nkubectl -n %s delete secret --ignore-not-found %s{,-accept,-connect,-closed}" $recorded $namespace $record) -}}
{{- end -}}

{{- if and $stage (or $security.staged .Values.etcd.enabled (not .Values.tls.enabled)) -}}
{{- $step := sub (get $stages $wanted) (get $stages $stage) -}}
{{- if and (not $security.choice) (ne $stage "closed") -}}
{{- $next := get (dict "open" "accept" "accept" "connect" "connect" "closed") $stage -}}
{{- fail (printf "%s accepts connections without a certificate; nothing was changed. Choose:\n  --set security=%s takes the next step to close it, without an outage\n  --set security=%s leaves it as it is\n%s" (ternary "the etcd of this release" "this release" (not $security.stagedPorts)) $next $stage $guide) -}}
{{- end -}}
{{- /* Without a choice, pods follow the record, which would open them again. */ -}}
{{- if and (not $security.choice) (has $recorded (list "accept" "connect")) -}}
{{- fail (printf "%s-setup has not recorded the stage closed; nothing was changed; upgrade with --set security=closed" $name) -}}
{{- end -}}
{{- if or (gt $step 1) (lt $step -1) -}}
{{- fail (printf "security cannot go from %s to %s; nothing was changed; upgrade once for each of open, accept, connect and closed in between. %s" $stage $wanted $guide) -}}
{{- end -}}
{{- /* A step back must work while a rollout is stuck, so it checks only that no pod is two stages away. */ -}}
{{- if lt $step 0 -}}
{{- range (lookup "v1" "Pod" $namespace "").items -}}
{{- $source := (first .spec.containers).envFrom | default (list dict) | first | dig "secretRef" "name" "" -}}
{{- $podStage := trimPrefix $record $source | trimPrefix "-" | default "closed" -}}
{{- if and (hasPrefix $record $source) (gt (sub (get $stages $podStage) (get $stages $wanted)) 1) -}}
{{- fail (printf "the pod %s is still in the stage %s; nothing was changed; repeat the upgrade when the rollout has ended" .metadata.name $podStage) -}}
{{- end -}}
{{- end -}}
{{- $setup := lookup "apps/v1" "Deployment" $namespace (print $name "-setup") -}}
{{- if and (eq $wanted "open") $recorded $setup (not (dig "status" "readyReplicas" 0 $setup)) -}}
{{- fail (printf "%s-setup has not yet returned etcd's members to plain text; nothing was changed; repeat the upgrade when it is ready" $name) -}}
{{- end -}}
{{- end -}}
{{- if and (eq $step 1) (ne $stage "open") -}}
{{- range $component, $kind := dict "shard-node" "StatefulSet" "etcd" "StatefulSet" "router" "Deployment" "coordinator" "Deployment" "setup" "Deployment" -}}
{{- with lookup "apps/v1" $kind $namespace (printf "%s-%s" $name $component) -}}
{{- $counts := list (int .spec.replicas) (int .status.replicas) (int .status.updatedReplicas) (int .status.readyReplicas) -}}
{{- if or (ne (int .status.observedGeneration) (int .metadata.generation)) (gt (len (uniq $counts)) 1) -}}
{{- fail (printf "not all pods of %s are ready in the stage %s; nothing was changed; repeat the upgrade when they are" .metadata.name $stage) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
