# refused: which is no alert
monitoring: {prometheusRule: {enabled: true, disabledAlerts: [FulcrumHotSlots]}}
