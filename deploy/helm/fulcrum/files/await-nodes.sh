# Waits until the cluster can spare a node. Exit code 4: it cannot. Exit code 6: no router answers.
silences=0 before=""
until answer=$(fulcrum node can-stop 2>&1); do
  code=$?
  [ "$answer" = "$before" ] || echo "$answer"
  before=$answer
  case $code in
  4) silences=0 ;;
  6) silences=$((silences + 1)) ;;
  *) echo "nothing was upgraded; to skip this check, add --no-hooks" && exit 1 ;;
  esac
  # The upgrade may be the repair of the routers.
  [ "$silences" -lt 3 ] || exit 0
  sleep 2
done
