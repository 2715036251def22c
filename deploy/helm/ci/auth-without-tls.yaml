# The first step towards tokens, without TLS: services authenticate each other, and clients need no tokens yet.
security: open
auth: {enabled: true, existingSecret: fulcrum-auth, required: false, rootToken: false}
audit: {volume: {emptyDir: {sizeLimit: 1Gi}}, required: false}
