//! The rights of backups and snapshots.

use super::needs;
use super::world::World;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1;
use fulcrum_server::auth::Verb;
use fulcrum_test_support::eventually;
use fulcrum_types::{Mutation, RequestError, WriteOp};
use serde_json::Value;
use std::time::Duration;
use tokio::time::Instant;

fn begin(keyspaces: &[&str]) -> v1::BeginCutRequest {
    v1::BeginCutRequest { keyspaces: keyspaces.iter().map(ToString::to_string).collect(), ..Default::default() }
}

#[fulcrum_sim_hosts::test]
async fn a_reader_backs_up_only_what_it_can_read() {
    let world = World::new().await;
    let mut backup = world.calls(world.router(), &world.token("of-a", &["a:read"]).await).backup;
    assert_eq!(needs(backup.begin(begin(&[])).await).unwrap(), "*:read");
    assert_eq!(needs(backup.begin(begin(&["a", "b"])).await).unwrap(), "b:read");
    assert_eq!(needs(backup.record_verified(v1::RecordVerifiedRequest::default()).await).unwrap(), "*:read");
    let metadata = backup.get_metadata(v1::GetBackupMetadataRequest {}).await.unwrap().into_inner();
    assert!(metadata.tokens.is_empty() && metadata.placement.is_none());

    // The cut of another client also has pins of `b`. A forged cut claims that they belong to `a`.
    let own = eventually!("the cut is made", backup.clone().begin(begin(&["a"])).await.ok()).into_inner();
    let root = world.calls(world.router(), &world.root).backup;
    let cut = eventually!("the cut is made", root.clone().begin(begin(&[])).await.ok()).into_inner();
    let readable = own.keyspaces[0].id;
    let mut forged = cut.clone();
    for group in &mut forged.groups {
        group.keyspace = readable;
    }
    assert_ne!(forged, cut);
    for group in &cut.groups {
        let request = v1::ReadCutRequest { cut: Some(forged.clone()), group: group.id, ..Default::default() };
        let response = backup.read(request).await;
        if group.keyspace == readable {
            assert!(response.unwrap().into_inner().message().await.unwrap().is_some());
        } else {
            assert_eq!(needs(response).unwrap(), format!("group g{}:read", group.id));
        }
    }
    for cut in [cut, forged] {
        assert!(needs(backup.keep(v1::KeepCutRequest { cut: Some(cut.clone()) }).await).is_some());
        assert!(needs(backup.end(v1::EndCutRequest { cut: Some(cut) }).await).is_some());
    }
    backup.keep(v1::KeepCutRequest { cut: Some(own.clone()) }).await.unwrap();
    backup.end(v1::EndCutRequest { cut: Some(own) }).await.unwrap();

    let mut backup = world.calls(world.router(), &world.token("of-all", &["*:read"]).await).backup;
    eventually!("the cut is made", backup.clone().begin(begin(&[])).await.is_ok());
    assert_eq!(backup.get_metadata(v1::GetBackupMetadataRequest {}).await.unwrap().get_ref().tokens.len(), 2);
    backup.record_verified(v1::RecordVerifiedRequest::default()).await.unwrap();
}

#[fulcrum_sim_hosts::test]
async fn without_read_every_call_is_rejected_and_audited() {
    let world = World::new().await;
    let mut backup = world.calls(world.router(), &world.token("writer", &["*:write"]).await).backup;
    assert!(needs(backup.begin(begin(&["a"])).await).is_some());
    assert!(needs(backup.read(v1::ReadCutRequest::default()).await).is_some());
    assert!(needs(backup.keep(v1::KeepCutRequest::default()).await).is_some());
    assert!(needs(backup.end(v1::EndCutRequest::default()).await).is_some());
    assert!(needs(backup.get_metadata(v1::GetBackupMetadataRequest {}).await).is_some());
    assert!(needs(backup.record_verified(v1::RecordVerifiedRequest::default()).await).is_some());

    for verb in Verb::ALL.iter().copied().filter(|verb| verb.name().starts_with("backup.")) {
        let is_rejection = |line: Value| line["verb"] == verb.name() && line["phase"] == "refused";
        eventually!(verb.name(), world.audit().lines().flat_map(serde_json::from_str::<Value>).any(is_rejection));
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_reader_of_one_keyspace_cannot_prevent_a_backup_of_all() {
    let world = World::new().await;
    let of_a = world.calls(world.router(), &world.token("of-a", &["a:read"]).await).backup;
    let began = Instant::now();
    let limit = eventually!("the limit is reached", {
        let status = of_a.clone().begin(begin(&["a"])).await.err()?;
        let RequestError::TooManySnapshots { most, .. } = error_from_status(&status) else { return None };
        Some(most)
    });
    assert_eq!(limit, 2);
    assert!(began.elapsed() >= Duration::from_secs(2), "a router begins one such cut per second");

    let of_all = world.calls(world.router(), &world.root).backup;
    eventually!("the cut is made", of_all.clone().begin(begin(&[])).await.is_ok());
}

#[fulcrum_sim_hosts::test]
async fn a_reader_cannot_use_the_pause_of_a_drop() {
    let world = World::new().await;
    let mut backup = world.calls(world.router(), &world.token("of-all", &["*:read"]).await).backup;
    let cut = v1::Cut { id: fulcrum_types::CutId::OF_DROP.0, ..Default::default() };
    let status = backup.end(v1::EndCutRequest { cut: Some(cut) }).await.unwrap_err();
    assert!(status.message().contains("cut.id"), "{status}");
}

#[fulcrum_sim_hosts::test]
async fn a_snapshot_needs_read_and_its_token_gives_no_right() {
    let world = World::new().await;
    let token = world.token("of-a", &["a:read"]).await;
    let own = world.client(&token).await.snapshot(["a"]).await.unwrap();
    own.keyspace("a").get("key").await.unwrap();

    let mut kv = world.calls(world.router(), &token).kv;
    let both = v1::BeginSnapshotRequest { keyspaces: vec!["a".into(), "b".into()], keep_history: false };
    assert_eq!(needs(kv.begin_snapshot(both).await).unwrap(), "b:read");

    let foreign = world.client(&world.root).await.snapshot(["b"]).await.unwrap();
    let snapshot = foreign.token().clone();
    let options = Some(v1::ReadOptions { snapshot: snapshot.clone(), ..Default::default() });
    let get = |keyspace| v1::GetRequest { options: options.clone(), ..super::world::get(keyspace) };
    assert_eq!(needs(kv.get(get("b")).await).unwrap(), "b:read");
    assert!(kv.get(get("a")).await.unwrap_err().message().contains("does not contain keyspace 'a'"));
    assert!(needs(kv.keep_snapshot(v1::KeepSnapshotRequest { snapshot: snapshot.clone() }).await).is_some());
    assert!(needs(kv.end_snapshot(v1::EndSnapshotRequest { snapshot }).await).is_some());
}

#[fulcrum_sim_hosts::test]
async fn a_moment_and_a_range_delete_have_one_audit_entry_each() {
    let world = World::new().await;
    let mut calls = world.calls(world.router(), &world.token("app", &["*:read", "a:write"]).await);
    let earlier = world.audit().lines().count();

    let request = v1::BeginCutRequest { history_only: true, ..begin(&[]) };
    let cut = Some(eventually!("the cut is made", calls.backup.clone().begin(request.clone()).await.ok()).into_inner());
    calls.backup.get_metadata(v1::GetBackupMetadataRequest {}).await.unwrap();
    let moment = v1::RecordVerifiedRequest { is_restorable_moment: true, ..Default::default() };
    calls.backup.record_verified(moment).await.unwrap();
    calls.backup.keep(v1::KeepCutRequest { cut: cut.clone() }).await.unwrap();
    calls.backup.end(v1::EndCutRequest { cut }).await.unwrap();

    // The range has two pages. The second call resumes after the first one.
    let client = world.client(&world.root).await;
    for keys in [0..1_000, 1_000..1_100] {
        let put = |key| WriteOp::new(format!("secret/{key}"), Mutation::Put { value: "v".into(), ttl: None });
        client.keyspace("a").batch_write(keys.map(put)).await.unwrap();
    }
    let mut delete = v1::DeleteRangeRequest { keyspace: "a".into(), prefix: "secret/".into(), ..Default::default() };
    for is_last in [false, true] {
        let mut pages = calls.kv.delete_range(delete.clone()).await.unwrap().into_inner();
        delete.resume_token = pages.message().await.unwrap().unwrap().resume_token;
        assert_eq!(delete.resume_token.is_empty(), is_last);
    }

    // This action waits for the file, which then has all earlier entries.
    calls.backup.get_metadata(v1::GetBackupMetadataRequest {}).await.unwrap();
    let lines: Vec<Value> = world.audit().lines().skip(earlier).flat_map(serde_json::from_str).collect();
    let verbs = Vec::from_iter(lines.iter().map(|line| line["verb"].as_str().unwrap()));
    assert_eq!(verbs, ["backup.metadata", "range.delete", "backup.metadata"]);
    assert_eq!((&lines[1]["name"], &lines[1]["arguments"]["keyspace"]), (&"app".into(), &"a".into()));
    assert!(lines[1]["time_ms"].is_u64() && !lines[1].to_string().contains("secret"), "{}", lines[1]);
}
