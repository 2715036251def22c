# Writes the value of the LABEL of this MACHINE to /zone/name.
machine=$(curl --fail --silent --show-error --max-time 10 --cacert /api/ca.crt \
  --header "Authorization: Bearer $(cat /api/token)" "https://kubernetes.default.svc/api/v1/nodes/$MACHINE?pretty=false")
# The names and values of labels contain neither quotes nor braces.
labels=${machine#*'"labels":{'}
labels=${labels%%'}'*}
zone=${labels#*"\"$LABEL\":\""}
zone=${zone%%'"'*}
[ -n "$zone" ] || { echo "the machine $MACHINE has no label $LABEL; add it, or change shardNode.zoneFrom"; exit 1; }
echo "$zone" >/zone/name
