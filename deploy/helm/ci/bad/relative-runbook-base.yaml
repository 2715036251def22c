# refused: runbookBaseUrl
monitoring:
  prometheusRule: {enabled: true, runbookBaseUrl: docs/runbooks}
