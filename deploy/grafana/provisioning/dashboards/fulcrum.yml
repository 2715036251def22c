# Loads the dashboards. Mount deploy/helm/fulcrum/dashboards at the path below.
apiVersion: 1
providers:
  - name: fulcrum
    folder: Fulcrum
    type: file
    allowUiUpdates: false
    options:
      path: /etc/grafana/dashboards/fulcrum
