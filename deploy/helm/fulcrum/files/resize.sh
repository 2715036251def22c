# Runs one STEP for the shard-nodes in NODES. The shell runs with -e. Every step can be repeated.

# Runs `fulcrum node`. Skips a node that is not in the cluster map, for example because its pod never started.
node() {
  if said=$(fulcrum node "$@" 2>&1); then code=0; else code=$?; fi
  case "$said" in *"is not in the cluster map"*) said="skipped $2: it is not in the cluster map" code=0 ;; esac
  return "$code"
}

drain() {
  # Start all drains first, so that no replica goes to another node that leaves. Exit code 5: the drain continues.
  known=""
  for name; do
    if ! node drain "$name" --within 1ms && [ "$code" != 5 ]; then
      echo "$said"
      for started in $known; do fulcrum node drain "$started" --abort; done
      exit 1
    fi
    case "$said" in skipped*) echo "$said" ;; *) known="$known $name" ;; esac
  done
  for name in $known; do fulcrum node drain "$name" --within "$WITHIN"; done
}

# A node can be removed once its pod has stopped and its lease has expired. The pod's deadline ends the loop.
remove() {
  for name; do
    until node remove "$name"; do
      echo "$said"
      sleep 2
    done
    echo "$said"
  done
}

# A node that was drained but not removed would otherwise stay empty.
admit() {
  for name; do
    node drain "$name" --abort || { echo "$said"; exit 1; }
    echo "$said"
  done
}

# Prints the words of the first argument that the second one lacks.
without() {
  for word in $1; do
    case " $2 " in *" $word "*) ;; *) echo "$word" ;; esac
  done
}

# Prints the nodes that are draining. A rollback can restart the routers, so this asks up to 3 times.
draining() {
  status=$(fulcrum status -o json) || status=$(fulcrum status -o json) || status=$(fulcrum status -o json) ||
    echo "no node was removed; run \`fulcrum node remove\` for each drained node" >&2
  echo "$status" | tr -d ' \n' | sed -n 's/.*"draining":\[\([^]]*\)\].*/\1/p' | tr ',{}' '\n' | sed -n 's/^"node":/n/p'
}

# In a rollback, NODES are those of the revision that returns. With the same nodes, the rollback needs no router.
case "$STEP" in
pre-rollback)
  admit $(without "$NODES" "${RUNNING_NODES:-$NODES}")
  drain $(without "${RUNNING_NODES:-}" "$NODES")
  ;;
post-rollback) remove $(without "$(draining)" "$NODES") ;;
*) "$STEP" $NODES ;;
esac
