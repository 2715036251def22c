# refused: security=open
security: open
router: {service: {type: LoadBalancer}}
