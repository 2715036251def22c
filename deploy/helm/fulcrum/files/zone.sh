# Writes the value of the LABEL of this MACHINE to /zone/name.
# Kubernetes promises a certificate of its API only for this host.
host=$KUBERNETES_SERVICE_HOST
case $host in *:*) host="[$host]" ;; esac
machine=$(curl --fail --silent --show-error --globoff --max-time 10 --cacert /api/ca.crt \
  --header "Authorization: Bearer $(cat /api/token)" "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$MACHINE?pretty=false")
# The names and values of labels contain neither quotes nor braces.
labels=${machine#*'"labels":{'}
labels=${labels%%'}'*}
zone=${labels#*"\"$LABEL\":\""}
zone=${zone%%'"'*}
[ -n "$zone" ] || { echo "the machine $MACHINE has no label $LABEL; add it, or change shardNode.zoneFrom"; exit 1; }
echo "$zone" >/zone/name
