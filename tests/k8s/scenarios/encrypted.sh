# Installs the chart with encryption and tokens. Checks rejections, the audit log, an upgrade and a new certificate.

at=$K8S_RUN/certificates
client cert dev --dir "$at" --host fulcrum-router >/dev/null
client cert dev --dir "$at/stranger" >/dev/null
secret() { kubectl create secret generic "$@" --dry-run=client --output yaml | kubectl apply --filename - >/dev/null; }
certificate() { secret "$1" --from-file={"tls.crt=$at/$2.pem","tls.key=$at/$3.key","ca.crt=$at/ca.pem"}; }
certificate fulcrum-tls service service
certificate fulcrum-client-tls client client
root=$(client token generate root -o json)
secret fulcrum-auth --from-literal="root-token-hash=$(jq -r .hash <<<"$root")" \
    --from-literal="internal-secret=$(client token generate internal -o json | jq -r .text)"
export FULCRUM_TLS_CA=$at/ca.pem FULCRUM_TLS_CERT=$at/client.pem FULCRUM_TLS_KEY=$at/client.key FULCRUM_TLS_SERVER_NAME=fulcrum-router
FULCRUM_TOKEN=$(jq -r .text <<<"$root") && export FULCRUM_TOKEN

step "install, and run helm test"
install_release --values deploy/helm/ci/tls-values.yaml --set-json 'audit.volume={"emptyDir": {}}' \
    --set auth.enabled=true,auth.existingSecret=fulcrum-auth,test.auth.existingSecret=fulcrum-test-token
secret fulcrum-test-token --from-literal="token=$(client token create helm-test --right '*:admin')"
helm test fulcrum >/dev/null

step "reject clients without a certificate, a token or a right"
client keyspace create kept >/dev/null
put=("$PROGRAMS/fulcrum" put kept key value -o json)
refused "requires a certificate" env -u FULCRUM_TLS_CERT -u FULCRUM_TLS_KEY "${put[@]}"
refused "does not trust" env FULCRUM_TLS_CERT="$at/stranger/client.pem" FULCRUM_TLS_KEY="$at/stranger/client.key" "${put[@]}"
refused UNAUTHENTICATED env -u FULCRUM_TOKEN "${put[@]}"
refused PERMISSION_DENIED env FULCRUM_TOKEN="$(client token create reader --right kept:read)" "${put[@]}"

step "read the audit log"
for pod in $(kubectl get pods --selector app.kubernetes.io/component=router --output name); do
    kubectl exec "$pod" -- sh -c 'cat /var/log/fulcrum/*.jsonl'
done | jq -es 'map(select(.verb == "token.create" and .phase == "end")) | length == 2' >/dev/null

step "upgrade"
under_load replace_pods

step "replace the certificate without a restart"
openssl x509 -x509toreq -in "$at/service.pem" -key "$at/service.key" -copy_extensions copy -ext subjectAltName,extendedKeyUsage |
    openssl x509 -req -copy_extensions copy -CA "$at/ca.pem" -CAkey "$at/ca.key" -set_serial 0x4711 -out "$at/renewed.pem"
has_renewed() { openssl s_client -connect "$1:9400" </dev/null | openssl x509 -noout -serial | grep -x serial=4711; }
renew() {
    certificate fulcrum-tls renewed service
    for address in $(kubectl get pods --selector 'app.kubernetes.io/component notin (etcd, setup)' --output 'jsonpath={..podIP}'); do
        eventually 240 has_renewed "$address"
    done
}
under_load renew
equal 0 "$(kubectl get pods --selector 'app.kubernetes.io/component notin (etcd, setup)' --output json | jq '[.items[].status.containerStatuses[].restartCount] | add')"
