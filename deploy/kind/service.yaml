# Opens router and console at the ports of the machine that up.sh publishes on 127.0.0.1.
apiVersion: v1
kind: Service
metadata: {name: fulcrum-kind}
spec:
  type: NodePort
  selector: {app.kubernetes.io/instance: fulcrum, app.kubernetes.io/component: router}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, nodePort: 30400}
    - {name: console, port: 7480, targetPort: console, nodePort: 30480}
