# Deletes a release with its volumes, installs it again, and restores an earlier moment. It also runs on kind.
# Needs: seaweedfs

start_s3
install() {
    install_release --values deploy/helm/ci/continuous-backup.yaml \
        --set shardNode.nodesPerPod=2,coordinator.enabled=false \
        --set "router.service.type=NodePort,backup.resources.requests.cpu=50m,backup.env.AWS_ENDPOINT=$S3_FOR_PODS" \
        --set backup.env.AWS_ALLOW_HTTP=true "$@"
    equal 6 "$(client status -o json | jq '.nodes | length')"
}
write() {
    for keyspace in sync raft; do
        for key in {1..10}; do client put $keyspace "key-$key" "$1" >/dev/null; done
    done
}
# Omits the versions, which a restore changes.
records() { for keyspace in sync raft; do client scan $keyspace 2>/dev/null | awk 'NF == 3 {print $1, $3}' | sort; done; }
# Waits until the continuous backup has stored a moment after now.
await_moment() { eventually 120 has_moment_after "$(date +%s%3N)"; }
has_moment_after() { client backup list s3://backups/fulcrum/ -o json | jq -e "any(.[].spans[]; .to_ms > $1)"; }

step "install with two nodes per pod, and a continuous backup"
install --set-json 'keyspaces={"sync": {"groups": 4}, "raft": {"mode": "raft", "groups": 4}}'
write first
await_moment

step "write, note the time, and overwrite"
write wanted
wanted=$(records)
equal 20 "$(grep -c wanted <<<"$wanted")"
await_moment
moment=$(date --utc --date '1 second' +%FT%TZ)
sleep 2
write mistake
client delete raft key-1 >/dev/null
client put sync later mistake >/dev/null
await_moment

step "uninstall, and delete the volumes"
helm uninstall fulcrum --wait >/dev/null
kubectl delete pvc --all --timeout 120s >/dev/null

step "install again"
install
equal '[]' "$(client status -o json | jq -c '[.keyspaces[]?]')"

step "restore the moment before the mistake"
client backup restore s3://backups/fulcrum/ --at "$moment" --metadata >/dev/null
equal "$wanted" "$(records)"
settled
helm test fulcrum >/dev/null
