# refused: neither a certificate nor a token
tls: {clientCertificates: none}
coordinator: {service: {type: LoadBalancer}}
