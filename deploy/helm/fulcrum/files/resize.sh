# Runs one STEP for the shard-nodes in NODES. The shell runs with -e. Every step can be repeated.

# Runs `fulcrum node`. Skips a node that is not in the cluster map, for example because its pod never started.
node() {
  if said=$(fulcrum node "$@" 2>&1); then code=0; else code=$?; fi
  case "$said" in *"is not in the cluster map"*) said="skipped $2: it is not in the cluster map" code=0 ;; esac
  return "$code"
}

case "$STEP" in
drain)
  # Start all drains first, so that no replica goes to another node that leaves. Exit code 5: the drain continues.
  known=""
  for name in $NODES; do
    if ! node drain "$name" --within 1ms && [ "$code" != 5 ]; then
      echo "$said"
      for started in $known; do fulcrum node drain "$started" --abort; done
      exit 1
    fi
    case "$said" in skipped*) echo "$said" ;; *) known="$known $name" ;; esac
  done
  for name in $known; do fulcrum node drain "$name" --within "$WITHIN"; done
  ;;
remove)
  # A node can be removed once its pod has stopped and its lease has expired. The pod's deadline ends the loop.
  for name in $NODES; do
    until node remove "$name"; do
      echo "$said"
      sleep 2
    done
    echo "$said"
  done
  ;;
admit)
  # A node that was drained but not removed would otherwise stay empty.
  for name in $NODES; do
    node drain "$name" --abort || { echo "$said"; exit 1; }
    echo "$said"
  done
  ;;
esac
