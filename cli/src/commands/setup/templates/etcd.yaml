# Settings of etcd on @HOST@.
name: "@HOST@"
data-dir: /var/lib/fulcrum-etcd
listen-client-urls: https://@LISTEN@:2379
advertise-client-urls: https://@HOST@:2379
listen-peer-urls: https://@LISTEN@:2380
initial-advertise-peer-urls: https://@HOST@:2380

# etcd reads these two settings only while it has no data.
initial-cluster: @ETCD_PEERS@
initial-cluster-state: new

# Clients and peers need a certificate of etcd's own authority.
client-transport-security: &tls
  client-cert-auth: true
  trusted-ca-file: /etc/fulcrum/tls/etcd-ca.pem
  cert-file: /etc/fulcrum/tls/etcd.pem
  key-file: /etc/fulcrum/tls/etcd.key
peer-transport-security: *tls
