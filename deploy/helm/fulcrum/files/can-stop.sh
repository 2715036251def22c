# Waits until the cluster can spare the nodes of this pod. Takes the router, and the seconds that a node needs to stop.
# Kubernetes itself ignores pods with lower numbers during a rollout, and deletes all surplus pods at once.
# The nodes stop anyway after 3 failed questions in a row, for example if the routers or their Service are gone.
if [ "${FULCRUM__TLS__TRANSITION:-}" = accept ]; then
  unset FULCRUM_TLS_CA FULCRUM_TLS_CERT FULCRUM_TLS_KEY FULCRUM_TLS_SERVER_NAME
fi
if [ -f /etc/fulcrum/token/token ]; then export FULCRUM_TOKEN_FILE=/etc/fulcrum/token/token; fi

# The first decision to stop applies to all containers of the pod, which share /dev/shm. Otherwise two half-stopped pods
# could wait for each other. A failed probe also runs this script, for one container. The decision therefore expires
# after 60 s, and the start of a container removes it.
decision=/dev/shm/fulcrum-stop
is_decided() { decided_at=$(cat $decision 2>/dev/null) && [ $(($(date +%s) - ${decided_at:-0})) -lt 60 ]; }

# Other pods count these nodes as down for as long as the decision lasts, and then for the time of the stop.
reservation=$((60 + ${2:-30}))s
# Other pods can share the machine. Their nodes do not restart, so their reservations would have to expire.
nodes=""
if [ -n "${POD_NAME:-}" ]; then
  first=$(((${POD_NAME##*-} + 1) * 100))
  nodes=$(seq "$first" $((first + FULCRUM__SHARD_NODE__NODES_PER_MACHINE - 1)))
fi

# After an uninstall, the routers of a new installation answer under the same name. This pod would wait for pods that
# cannot be created while it exists. The address of the routers' Service identifies an installation, because a new
# Service gets a new one. Exit code 6: no router answers.
is_installed() {
  case ${ROUTERS_AT_START:-} in tcp://*) ;; *) return 0 ;; esac
  fulcrum --router "${ROUTERS_AT_START#tcp://}" --token-in-clear keyspace list >/dev/null 2>&1
  [ $? != 6 ]
}

failures=0 before=""
while [ "$failures" -lt 3 ]; do
  if is_decided; then exit 0; fi
  answer=$(fulcrum --router "$1" --token-in-clear node can-stop $nodes \
    --machine "$FULCRUM__SHARD_NODE__MACHINE" --reserve "$reservation" 2>&1) && break
  if [ $? = 4 ] && is_installed; then failures=0; else failures=$((failures + 1)); fi
  # Kubernetes discards the output of this script, so write to the log of the node.
  [ "$answer" = "$before" ] || echo "before the stop: $answer" >/proc/1/fd/2
  before=$answer
  sleep 1
done
date +%s >$decision
