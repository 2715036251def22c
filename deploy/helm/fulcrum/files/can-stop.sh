# Waits until the cluster can spare the nodes of this machine. Kubernetes itself ignores pods with lower numbers during a
# rollout. The nodes stop anyway after 3 failed questions in a row, for example if the routers or their Service are gone.
if [ -n "${FULCRUM__TLS__CA:-}" ]; then
  export FULCRUM_TLS_CA="$FULCRUM__TLS__CA" FULCRUM_TLS_CERT="$FULCRUM__TLS__CERT" FULCRUM_TLS_KEY="$FULCRUM__TLS__KEY"
  export FULCRUM_TLS_SERVER_NAME="$FULCRUM__TLS__SERVER_NAME"
fi
if [ -f /etc/fulcrum/token/token ]; then export FULCRUM_TOKEN_FILE=/etc/fulcrum/token/token; fi

# The first decision to stop applies to all containers of the pod, which share /dev/shm. Otherwise two half-stopped pods
# could wait for each other. It expires after 60 s, because a failed probe also runs this script, for one container.
decision=/dev/shm/fulcrum-stop
is_decided() { decided_at=$(cat $decision 2>/dev/null) && [ $(($(date +%s) - ${decided_at:-0})) -lt 60 ]; }

failures=0 before=""
while [ "$failures" -lt 3 ]; do
  if is_decided; then exit 0; fi
  answer=$(fulcrum --router "$1" --token-in-clear node can-stop --machine "$FULCRUM__SHARD_NODE__MACHINE" 2>&1) && break
  if [ $? = 4 ]; then failures=0; else failures=$((failures + 1)); fi
  # Kubernetes discards the output of this script, so write to the log of the node.
  [ "$answer" = "$before" ] || echo "before the stop: $answer" >/proc/1/fd/2
  before=$answer
  sleep 1
done
date +%s >$decision
