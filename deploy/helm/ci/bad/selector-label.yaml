# refused: app.kubernetes.io/name
router: {podLabels: {app.kubernetes.io/name: other}}
