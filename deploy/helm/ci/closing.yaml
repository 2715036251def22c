# A step that closes a running release with its own certificates, behind a load balancer.
security: accept
tls: {enabled: true, existingSecret: fulcrum-tls, transition: true}
test: {tls: {existingSecret: fulcrum-client-tls}}
router: {service: {type: LoadBalancer}}
