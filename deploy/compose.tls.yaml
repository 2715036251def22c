# Encrypts the cluster of compose.yaml. `fulcrum cert dev` creates the certificates at the first start, in a volume.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.tls.yaml up --detach --wait
#   docker compose -f deploy/compose.yaml -f deploy/compose.tls.yaml cp router-1:/etc/fulcrum/certs certs
#   fulcrum --tls-ca certs/ca.pem --tls-cert certs/client.pem --tls-key certs/client.key status
#
# Use this only for development, because the key of the certificate authority is stored beside the certificates. Metrics
# and etcd stay unencrypted within the compose network. compose.yaml therefore still sets --insecure-listen.

x-encrypted: &encrypted
  depends_on:
    etcd: {condition: service_healthy}
    certificates: {condition: service_completed_successfully}
  environment: &tls
    FULCRUM__TLS__CERT: /etc/fulcrum/certs/service.pem
    FULCRUM__TLS__KEY: /etc/fulcrum/certs/service.key
    FULCRUM__TLS__CA: /etc/fulcrum/certs/ca.pem
    FULCRUM__TLS__SERVER_NAME: fulcrum-service
  volumes: ["certificates:/etc/fulcrum:ro"]

services:
  # The new volume inherits the owner of this folder in the image.
  certificates:
    image: ${FULCRUM_IMAGE:-fulcrum:0.3.0}
    command:
      - sh
      - -c
      - test -e certs/ca.pem || fulcrum cert dev --dir certs --host router-1 --host router-2 --host coordinator --host shard-node-1 --host shard-node-2 --host shard-node-3
    working_dir: /var/lib/fulcrum
    restart: "no"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes: ["certificates:/var/lib/fulcrum"]

  shard-node-1: *encrypted
  shard-node-2: *encrypted
  shard-node-3: *encrypted
  router-1: *encrypted
  router-2: *encrypted
  coordinator:
    <<: *encrypted
    environment:
      <<: *tls
      # Without this, a coordinator accepts no clients.
      FULCRUM__TLS__DIRECT_CLIENTS: "true"

volumes:
  certificates:
