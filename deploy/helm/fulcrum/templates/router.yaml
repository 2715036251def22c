{{- $scaled := .Values.router.autoscaling.enabled -}}
{{- $fewest := ternary .Values.router.autoscaling.minReplicas .Values.router.replicas $scaled -}}
{{- $own := dict "root" $ "component" "router" "port" 7400 "values" .Values.router "scaled" $scaled "fewest" $fewest -}}
{{ include "fulcrum.stateless" $own }}
{{- if not .Values.shardNode.rollout.force }}
---
# Stopping shard-nodes ask through this Service whether the cluster can spare them. Its deletion also releases the pods
# that already wait, which a new setting could not reach.
apiVersion: v1
kind: Service
metadata:
  {{- include "fulcrum.metadata" (dict "root" $ "component" "router" "suffix" "-can-stop") | nindent 2 }}
spec:
  selector:
    {{- include "fulcrum.selectorLabels" $own | nindent 4 }}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, protocol: TCP}
{{- end }}
{{- if $scaled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "fulcrum.metadata" $own | nindent 2 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ include "fulcrum.fullname" . }}-router
  minReplicas: {{ .Values.router.autoscaling.minReplicas }}
  maxReplicas: {{ .Values.router.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ .Values.router.autoscaling.targetCPUUtilizationPercentage }}}
{{- end }}
