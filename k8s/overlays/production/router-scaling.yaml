apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: fulcrum-router
  labels:
    app.kubernetes.io/name: fulcrum
    app.kubernetes.io/instance: fulcrum
    app.kubernetes.io/component: router
    app.kubernetes.io/part-of: fulcrum
    app.kubernetes.io/version: 0.3.0
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: fulcrum-router}
  minReplicas: 3
  maxReplicas: 12
  metrics:
    - type: Resource
      resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}
