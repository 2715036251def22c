apiVersion: apps/v1
kind: StatefulSet
metadata: {name: fulcrum-shard-node}
spec:
  replicas: 6
  template:
    spec:
      priorityClassName: fulcrum-data
      containers:
        - name: shard-node
          resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 4Gi}}
