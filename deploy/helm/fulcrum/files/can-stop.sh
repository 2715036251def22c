# Waits until the cluster can spare this node. Kubernetes itself ignores pods with lower numbers during a rollout.
# The node stops anyway after 3 failed questions in a row, for example if the routers or their Service are gone.
if [ -n "${FULCRUM__TLS__CA:-}" ]; then
  export FULCRUM_TLS_CA="$FULCRUM__TLS__CA" FULCRUM_TLS_CERT="$FULCRUM__TLS__CERT" FULCRUM_TLS_KEY="$FULCRUM__TLS__KEY"
  export FULCRUM_TLS_SERVER_NAME="$FULCRUM__TLS__SERVER_NAME"
fi
if [ -f /etc/fulcrum/token/token ]; then export FULCRUM_TOKEN_FILE=/etc/fulcrum/token/token; fi

failures=0 before=""
while [ "$failures" -lt 3 ]; do
  answer=$(fulcrum --router "$1" --token-in-clear node can-stop "n$((${POD_NAME##*-} + 1))" 2>&1) && exit 0
  if [ $? = 4 ]; then failures=0; else failures=$((failures + 1)); fi
  # Kubernetes discards the output of this script, so write to the log of the node.
  [ "$answer" = "$before" ] || echo "before the stop: $answer" >/proc/1/fd/2
  before=$answer
  sleep 1
done
