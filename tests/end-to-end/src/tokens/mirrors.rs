//! A mirror stops answering when its token may no longer read.

use super::world::World;
use std::time::Duration;

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_revoked_token_or_a_lost_right_ends_the_answers_within_max_stale() {
    let world = World::new().await;
    let admin = world.client(&world.root).await.admin();
    let max_stale = Duration::from_secs(1);
    for (name, code) in [("revoked", "UNAUTHENTICATED"), ("changed", "PERMISSION_DENIED")] {
        let keyspace = world.client(&world.token(name, &["a:read"]).await).await.keyspace("a");
        let mirror = keyspace.mirror("", max_stale).if_unreachable(600 * max_stale).await.unwrap();
        assert!(mirror.get("k").await.unwrap().value.is_some());

        if name == "revoked" {
            admin.revoke_token(name).await.unwrap();
        } else {
            admin.set_token_rights(name, &["b:read".parse().unwrap()]).await.unwrap();
        }
        // The later reads follow several failed calls, which must not count as an outage.
        for _ in 0..5 {
            tokio::time::sleep(max_stale).await;
            assert_eq!(mirror.get("k").await.unwrap_err().code(), code);
        }
    }
}
