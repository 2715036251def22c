# Tokens over encrypted connections. Client certificates are optional, and metrics are unencrypted.
tls: {enabled: true, existingSecret: fulcrum-tls, clientCertificates: optional, metrics: false}
auth: {enabled: true, existingSecret: fulcrum-auth}
test: {auth: {existingSecret: fulcrum-test-token}}
