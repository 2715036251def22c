# Declares a change history, resumes a watch after an upgrade, and then lowers and clears the limits.

limits() { client keyspace show feed | awk '$1 ~ /^history(_bytes)?$/ {print $2}' | xargs; }
resume() { client watch feed --from "$token" --for 60s --count "$1" -o json | jq -r '.key // empty'; }

step "install"
install_release --set-json 'keyspaces.feed={"groups": 1, "history": "2h", "history_bytes": "1GB"}'
equal "2h 1GB" "$(limits)"

step "write 60 MB, which is more than a group keeps by default"
client put feed 0 first >/dev/null
token=$(client watch feed --for 5s -o json | jq -er 'select(.event == "end").token')
for key in {1..60}; do openssl rand -hex 500000 | client put feed "$key" - >/dev/null; done

step "change the limits, replace all pods, and resume"
upgrade_release --set-json 'keyspaces.feed={"history": "3h", "history_bytes": 2000000000}'
equal "3h 2GB" "$(limits)"
replace_pods
equal "$(seq 60)" "$(resume 60)"

step "a lower limit deletes the oldest changes"
upgrade_release --set keyspaces.feed.history_bytes=1MB
eventually 120 refused COMPACTED client watch feed --from "$token" --for 5s --count 1 -o json

step "0 clears the limits"
upgrade_release --set keyspaces.feed.history=0,keyspaces.feed.history_bytes=0
equal "unset unset" "$(limits)"
