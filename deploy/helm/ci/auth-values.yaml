# Tokens in addition to the certificates of tls-values.yaml.
tls: {enabled: true, existingSecret: fulcrum-tls}
auth: {enabled: true, existingSecret: fulcrum-auth}
test: {tls: {existingSecret: fulcrum-client-tls}, auth: {existingSecret: fulcrum-test-token}}
