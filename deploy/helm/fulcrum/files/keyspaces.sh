# Waits until all NODES have registered, so that new keyspaces use all of them. Then applies the KEYSPACES.
all_registered() {
  for node in $NODES; do
    case "$1" in *"
$node "*) ;; *) return 1 ;; esac
  done
}

# Exit code 6: no router answers yet.
until status=$(fulcrum status -v || [ $? = 6 ]) || exit 1; all_registered "$status"; do sleep 2; done
printf '%s' "$KEYSPACES" | fulcrum apply -f - --yes --no-wait
