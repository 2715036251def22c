apiVersion: apps/v1
kind: Deployment
metadata: {name: fulcrum-router}
spec:
  strategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  template:
    spec:
      containers:
        - name: router
          resources: {requests: {cpu: "2", memory: 1Gi}, limits: {memory: 1Gi}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution: null
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: fulcrum
                  app.kubernetes.io/instance: fulcrum
                  app.kubernetes.io/component: router
