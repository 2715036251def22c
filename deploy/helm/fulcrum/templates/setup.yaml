{{- /*
The pod that creates and renews the certificates, and records the stage. It is a Deployment, because a Job cannot be
applied again with another image, and because kustomize has no hooks.
*/ -}}
{{- $security := include "fulcrum.security" . | fromJson -}}
{{- if $security.staged }}
{{- $name := include "fulcrum.fullname" . -}}
{{- $values := pick .Values.router "nodeSelector" "tolerations" "priorityClassName" "podLabels" "podSecurityContext" "securityContext" -}}
{{- $own := dict "root" $ "component" "setup" "values" (set $values "podAnnotations" dict) "account" (print $name "-setup") "hasApiToken" true -}}
{{- $claims := list (printf "data-%s-shard-node-0" $name) (printf "data-%s-etcd-0" $name) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
rules:
  # Server-side apply needs `patch` and `create`, and respects the names for both.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, patch]
    resourceNames:
      - {{ $name }}-client
      {{- range list "authorities" "service" "etcd" }}
      - {{ $name }}-setup-{{ . }}
      {{- end }}
  # A stage changes the owners of its Secrets. OpenShift allows that only with the right to delete them.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, patch, delete]
    resourceNames:
      {{- range list "" "-accept" "-connect" "-closed" }}
      - {{ $name }}-setup-stage{{ . }}
      {{- end }}
  # The ages of these objects show whether the release is new.
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get], resourceNames: {{ toJson $claims }}}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $name }}-shard-node]}
  - {apiGroups: [""], resources: [serviceaccounts], verbs: [get], resourceNames: [{{ $name }}-setup]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-setup}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-setup, namespace: {{ .Release.Namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "fulcrum.selectorLabels" $own | nindent 6 }}
  template:
    metadata:
      {{- include "fulcrum.podMetadata" $own | nindent 6 }}
    spec:
      {{- include "fulcrum.podSpec" $own | nindent 6 }}
      {{- with .Values.router.affinity.nodeAffinity }}
      affinity:
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
      {{- end }}
      terminationGracePeriodSeconds: 1
      # The pod is ready once the stage is recorded, so `helm upgrade --wait` also waits for etcd's members.
      initContainers:
        - name: stage
          command: [/bin/sh, -ec, "fulcrum setup kubernetes renew; fulcrum setup kubernetes stage"]
          {{- include "fulcrum.setupContainer" $own | nindent 10 }}
            - {name: SETUP_CLAIMS, value: {{ join "," $claims | quote }}}
            - {name: SETUP_VARIABLES, value: {{ include "fulcrum.stageVariables" . | quote }}}
            {{- if $security.etcdTls }}
            - {name: SETUP_ETCD_URL, value: "http://{{ include "fulcrum.podDomain" (dict "root" $ "component" "etcd") }}:2379"}
            {{- end }}
            {{- with $security.choice }}
            - {name: SETUP_STAGE, value: {{ . }}}
            {{- end }}
      containers:
        - name: renew
          command: [/bin/sh, -ec, "while true; do fulcrum setup kubernetes renew; sleep 3600; done"]
          {{- include "fulcrum.setupContainer" $own | nindent 10 }}
{{- end }}

{{- /* What both containers have. It ends with the list of variables. */ -}}
{{- define "fulcrum.setupContainer" -}}
{{- $root := .root -}}
{{- $security := include "fulcrum.security" $root | fromJson -}}
image: {{ include "fulcrum.image" (dict "root" $root "image" $root.Values.image) }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
{{ include "fulcrum.hookResources" . }}
securityContext:
  {{- include "fulcrum.containerSecurity" . | nindent 2 }}
env:
  - name: POD_NAMESPACE
    valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  - {name: SETUP_RELEASE, value: {{ include "fulcrum.fullname" $root }}}
  {{- if $security.generated }}
  {{- $names := list (print "*." (include "fulcrum.podDomain" (dict "root" $root "component" "shard-node"))) }}
  {{- range list "router" "router-pods" "coordinator" "coordinator-pods" "console" }}
  {{- $service := dict "root" $root "name" (printf "%s-%s" (include "fulcrum.fullname" $root) .) "namespace" "$(POD_NAMESPACE)" }}
  {{- $names = include "fulcrum.serviceNames" $service | fromYamlArray | concat $names }}
  {{- end }}
  - {name: SETUP_SERVICE_NAMES, value: {{ concat $names $root.Values.tls.dnsNames | join "," | quote }}}
  {{- end }}
  {{- if $security.etcdTls }}
  - {name: SETUP_ETCD_NAMES, value: "*.{{ include "fulcrum.podDomain" (dict "root" $root "component" "etcd") }}"}
  {{- end }}
{{- end -}}
