//! Tokens in a complete cluster: errors for unauthenticated callers, the effect of each right at every service, and the
//! termination of open streams.

mod backups;
mod mirrors;
mod quota;
mod read_locks;
mod status;
mod streams;
mod world;

use crate::in_process::support::attempt;
use fulcrum_api::secret::{ROOT, Secret};
use fulcrum_api::wire::batch::{PipelineRequest, TransactionPipelineRequest};
use fulcrum_api::wire::internal;
use fulcrum_api::wire::internal::peer_client::PeerClient;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::status::{error_from_status, error_from_wire};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_client::{Client, Config, KeyspaceSpec, RequestError, Right, Token};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::{Code, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use world::{TIMEOUT, TokenClients, World, batch, channel, commit, condition, get, put, scan, watch};

/// Returns the missing right, or `None` if the call succeeded. Panics on any other error.
fn needs<T>(result: Result<Response<T>, Status>) -> Option<String> {
    let status = result.err()?;
    match error_from_status(&status) {
        RequestError::Denied { scope, right } => {
            assert_eq!(status.code(), Code::PermissionDenied);
            Some(format!("{scope}:{right}"))
        }
        other => panic!("unexpected error: {other}"),
    }
}

fn message(op: Op) -> PipelineRequest {
    let op = v1::PipelineOp {
        id: 1,
        op: Some(op),
        deadline_ms: u32::try_from(TIMEOUT.as_millis()).unwrap(),
        ..Default::default()
    };
    [op].into_iter().collect()
}

/// Sends one operation on a pipeline. Returns the missing right, if any.
async fn pipelined(calls: &TokenClients, op: Op) -> Option<String> {
    let answers = calls.kv.clone().pipeline(tokio_stream::iter([message(op)])).await;
    let first = answers.unwrap().into_inner().message().await.unwrap().unwrap();
    let answer = first.items().next().unwrap().unwrap();
    match answer.answer.unwrap() {
        v1::pipeline_answer::Answer::Error(error) => match error_from_wire(*error) {
            RequestError::Denied { scope, right } => Some(format!("{scope}:{right}")),
            other => panic!("unexpected error: {other}"),
        },
        _ => None,
    }
}

/// Sends one commit on a transaction stream. Returns the missing right, if any.
async fn streamed(calls: &TokenClients, commit: v1::CommitRequest) -> Option<String> {
    let call = v1::TransactionCall {
        id: 1,
        call: Some(v1::transaction_call::Call::Commit(commit)),
        deadline_ms: 0,
        ..Default::default()
    };
    let asked = tokio_stream::iter([[call].into_iter().collect::<TransactionPipelineRequest>()]);
    let answers = calls.transactions.clone().pipeline(asked).await;
    let first = answers.unwrap().into_inner().message().await.unwrap().unwrap();
    match first.items().next().unwrap().unwrap().answer.unwrap() {
        v1::transaction_answer::Answer::Error(error) => match error_from_wire(*error) {
            RequestError::Denied { scope, right } => Some(format!("{scope}:{right}")),
            other => panic!("unexpected error: {other}"),
        },
        _ => None,
    }
}

#[fulcrum_sim_hosts::test]
async fn a_whole_token_is_revoked_and_its_secret_is_not_logged() {
    let world = World::new().await;
    let leaked = world.token("leaked", &["*:admin"]).await;
    world.token(ROOT, &["a:read"]).await;
    let admin = world.client(&world.root).await.admin();
    admin.set_token_rights(&leaked, &["a:read".parse().unwrap()]).await.unwrap();
    let id = admin.revoke_token(&leaked).await.unwrap();
    assert!(admin.revoke_token(&world.root).await.unwrap_err().to_string().contains("auth.root_token_file"));

    let names = Vec::from_iter(admin.list_tokens().await.unwrap().into_iter().map(|token| token.name));
    assert_eq!(names, [ROOT], "the id of the root token is not the name of another one");
    let audit = world.audit();
    assert!(audit.contains(&format!("fulcrum_{id}_***")), "{audit}");
    assert!(!audit.contains(&leaked) && !audit.contains(&world.root), "{audit}");
}

#[fulcrum_sim_hosts::test]
async fn unauthenticated_callers_get_the_same_error_everywhere() {
    let world = World::new().await;
    let good = world.token("app", &["*:admin"]).await;
    let revoked = world.token("gone", &["*:admin"]).await;
    let admin = world.client(&world.root).await.admin();
    admin.revoke_token("gone").await.unwrap();
    let expired = world.expiring("late", &["*:admin"], Some(Duration::from_millis(1))).await;
    let id = good.split('_').nth(1).unwrap();
    let wrong = Secret::random().unwrap();
    let shown = [
        None,
        Some("Bearer".to_owned()),
        Some(good.clone()),
        Some(format!("Bearer {}", wrong.to_text(id))),
        Some(format!("Bearer {}", wrong.to_text("0123456789abcdef"))),
        Some(format!("Bearer {}", wrong.to_text("root"))),
        Some(format!("Bearer {revoked}")),
        Some(format!("Bearer {expired}")),
    ];
    let mut reported = BTreeSet::new();
    for header in &shown {
        for status in client_service_errors(&world, header.as_deref()).await {
            assert_eq!(status.code(), Code::Unauthenticated, "{header:?}: {status}");
            reported.insert((status.message().to_owned(), status.details().to_vec()));
        }
    }
    assert_eq!(reported.len(), 1, "all errors must be equal");

    // Internal services reject all clients. The health and reflection services accept every caller.
    let token = format!("Bearer {good}");
    for header in [None, Some(token.as_str()), Some(&format!("Bearer {}", world.root))] {
        for status in internal_service_errors(&world, header).await {
            assert_eq!(status.code(), Code::Unauthenticated, "{status}");
        }
    }
    for at in [world.router(), world.node()] {
        let connected = crate::in_process::support::channel(at);
        let asked = HealthCheckRequest { service: "fulcrum.v1.Kv".into() };
        HealthClient::new(connected).check(asked).await.unwrap();
    }
    let got = world.calls(world.router(), &good).kv.get(get("a")).await.unwrap();
    assert_eq!(got.into_inner().value.unwrap().value, "v");
}

/// Calls every client service and returns the errors.
async fn client_service_errors(world: &World, header: Option<&str>) -> Vec<Status> {
    let mut said = Vec::new();
    for at in [world.router(), world.node()] {
        let mut kv = v1::kv_client::KvClient::new(channel(at, header));
        said.push(kv.open_session(v1::OpenSessionRequest {}).await.unwrap_err());
        said.push(kv.get(get("a")).await.unwrap_err());
        said.push(kv.put(put("a")).await.unwrap_err());
        let op = tokio_stream::iter([message(Op::Put(put("a")))]);
        said.push(kv.pipeline(op).await.unwrap_err());
    }
    let at_router = channel(world.router(), header);
    let mut kv = v1::kv_client::KvClient::new(at_router.clone());
    said.push(kv.scan(scan("a")).await.unwrap_err());
    said.push(kv.watch(watch("a")).await.unwrap_err());
    let mut transactions = v1::transactions_client::TransactionsClient::new(at_router.clone());
    said.push(transactions.commit(commit(attempt(), &[], &["a"])).await.unwrap_err());
    said.push(transactions.list_in_doubt(v1::ListInDoubtRequest::default()).await.unwrap_err());
    let mut admin = v1::admin_client::AdminClient::new(at_router);
    said.push(admin.status(v1::StatusRequest::default()).await.unwrap_err());
    said.push(admin.watch_map(v1::WatchMapRequest {}).await.unwrap_err());
    said.push(admin.list_tokens(v1::ListTokensRequest {}).await.unwrap_err());
    said
}

/// Calls a node's internal services and returns the errors.
async fn internal_service_errors(world: &World, header: Option<&str>) -> Vec<Status> {
    let at_node = channel(world.node(), header);
    let mut shard = ShardClient::new(at_node.clone());
    let mut peer = PeerClient::new(at_node);
    let status = shard.node_status(internal::NodeStatusRequest {}).await.unwrap_err();
    let exchange = shard.exchange(tokio_stream::iter([])).await.unwrap_err();
    let force = shard.force_start(internal::ForceStartRequest { group: 1, dead: Vec::new() }).await.unwrap_err();
    let link = peer.link(tokio_stream::iter([internal::PeerBatch::default()])).await.unwrap_err();
    vec![status, exchange, force, link]
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn each_right_allows_the_same_operations_at_every_service() {
    let world = World::new().await;
    let read = world.token("reader", &["a:read"]).await;
    let write = world.token("writer", &["a:write"]).await;
    let both = world.token("both", &["a:read", "a:write"]).await;
    for at in [world.router(), world.node()] {
        reads_and_writes(&world.calls(at, &read), None, Some("a:write"), Some("a:write")).await;
        reads_and_writes(&world.calls(at, &write), Some("a:read"), None, Some("a:read")).await;
    }
    // Only the router can reach the group of every key, so allowed operations are tested there.
    at_the_router_only(&world.calls(world.router(), &read), None, Some("a:write")).await;
    at_the_router_only(&world.calls(world.router(), &write), Some("a:read"), None).await;
    reads_and_writes(&world.calls(world.router(), &both), None, None, None).await;
    batches(&world.calls(world.router(), &read), None, Some("a:write"), Some("a:write")).await;
    batches(&world.calls(world.router(), &write), Some("a:read"), None, Some("a:read")).await;
    batches(&world.calls(world.router(), &both), None, None, None).await;
}

/// Returns the missing right, or `None` if the call was allowed. A node may reject an allowed call because another node
/// serves the key. Such errors are ignored.
fn said<T>(result: Result<Response<T>, Status>) -> Option<String> {
    match result {
        Err(status) if !matches!(error_from_status(&status), RequestError::Denied { .. }) => {
            assert_ne!(status.code(), Code::Unauthenticated);
            None
        }
        other => needs(other),
    }
}

async fn reads_and_writes(calls: &TokenClients, read: Option<&str>, write: Option<&str>, conditional: Option<&str>) {
    let mut kv = calls.kv.clone();
    assert_eq!(said(kv.get(get("a")).await).as_deref(), read);
    assert_eq!(said(kv.put(put("a")).await).as_deref(), write);
    let delete = v1::DeleteRequest { keyspace: "a".into(), key: "k".into(), ..v1::DeleteRequest::default() };
    assert_eq!(said(kv.delete(delete).await).as_deref(), write);
    let when = v1::PutRequest { condition: Some(condition()), ..put("a") };
    assert_eq!(said(kv.put(when).await).as_deref(), conditional, "a condition requires the right to read");
    let increment =
        v1::IncrementRequest { keyspace: "a".into(), key: "counter".into(), ..v1::IncrementRequest::default() };
    assert_eq!(said(kv.increment(increment).await).as_deref(), conditional);
    let append = v1::AppendRequest { keyspace: "a".into(), prefix: "{feed}".into(), ..v1::AppendRequest::default() };
    assert_eq!(said(kv.append(append).await).as_deref(), write);
    let outcome = v1::GetOutcomeRequest {
        keyspace: "a".into(),
        key: "k".into(),
        idempotency: Some(v1::IdempotencyKey::default()),
    };
    assert_eq!(said(kv.get_outcome(outcome).await).as_deref(), write);
}

async fn batches(calls: &TokenClients, read: Option<&str>, write: Option<&str>, conditional: Option<&str>) {
    let mut kv = calls.kv.clone();
    let many = v1::BatchGetRequest { keyspace: "a".into(), keys: vec!["k".into()], ..Default::default() };
    assert_eq!(pipelined(calls, Op::BatchGet(many.clone())).await.as_deref(), read);
    assert_eq!(pipelined(calls, Op::BatchWrite(batch("a", None))).await.as_deref(), write);
    assert_eq!(said(kv.batch_get(many).await).as_deref(), read);
    assert_eq!(said(kv.batch_write(batch("a", None)).await).as_deref(), write);
    assert_eq!(said(kv.batch_write(batch("a", Some(condition()))).await).as_deref(), conditional);
    let mut increments = batch("a", None);
    increments.writes[0].mutation =
        Some(v1::write::Mutation::Increment(v1::write::Increment { by: 1, ..Default::default() }));
    let mut transaction = commit(attempt(), &[], &["a"]);
    transaction.writes[0].write = increments.writes.first().cloned();
    assert_eq!(said(calls.transactions.clone().commit(transaction).await).as_deref(), conditional);
    assert_eq!(said(kv.batch_write(increments).await).as_deref(), conditional);
}

async fn at_the_router_only(calls: &TokenClients, read: Option<&str>, write: Option<&str>) {
    let (mut kv, mut transactions) = (calls.kv.clone(), calls.transactions.clone());
    assert_eq!(needs(kv.scan(scan("a")).await).as_deref(), read);
    assert_eq!(pipelined(calls, Op::Scan(scan("a"))).await.as_deref(), read);
    assert_eq!(needs(kv.watch(watch("a")).await).as_deref(), read);
    let mirror = v1::MirrorRequest { keyspace: "a".into(), max_stale_ms: 1_000, ..Default::default() };
    assert_eq!(said(kv.mirror(mirror).await).as_deref(), read);
    let range = v1::DeleteRangeRequest { keyspace: "a".into(), prefix: "none/".into(), ..Default::default() };
    assert_eq!(needs(kv.delete_range(range).await).as_deref(), write.or(read));
    let lock = v1::AwaitLockRequest { keyspace: "a".into(), name: "k".into() };
    assert_eq!(needs(kv.await_lock(lock).await).as_deref(), write.or(read));
    let action = Some(v1::write_lock_request::Action::Release(Default::default()));
    let release = v1::WriteLockRequest { keyspace: "a".into(), name: "k".into(), action, ..Default::default() };
    assert_eq!(needs(kv.write_lock(release.clone()).await).as_deref(), write.or(read));
    assert_eq!(pipelined(calls, Op::WriteLock(release)).await.as_deref(), write.or(read));
    let lock = v1::GetLockRequest { keyspace: "a".into(), name: "k".into(), wait_while_token: None };
    assert_eq!(needs(kv.get_lock(lock).await).as_deref(), read);
    let locks = v1::ListLocksRequest { keyspace: "a".into(), ..Default::default() };
    assert_eq!(needs(kv.list_locks(locks).await).as_deref(), read);
    assert_eq!(
        needs(calls.admin.clone().get_keyspace(v1::GetKeyspaceRequest { name: "a".into(), required: None }).await),
        None
    );
    assert_eq!(pipelined(calls, Op::Get(get("a"))).await.as_deref(), read);
    assert_eq!(pipelined(calls, Op::Put(put("a"))).await.as_deref(), write);
    let keys = v1::TransactionReadRequest {
        id: Some(attempt().into()),
        keys: vec![v1::KeyRef { keyspace: "a".into(), key: "k".into() }],
        ..v1::TransactionReadRequest::default()
    };
    assert_eq!(needs(transactions.read(keys).await).as_deref(), read);
    let writes = commit(attempt(), &[], &["a"]);
    assert_eq!(needs(transactions.commit(writes.clone()).await).as_deref(), write);
    assert_eq!(streamed(calls, commit(attempt(), &[], &["a"])).await.as_deref(), write);
    let reads = commit(attempt(), &["a"], &[]);
    assert_eq!(needs(transactions.commit(reads).await).as_deref(), read);
    let ranges = vec![v1::RangeRead { keyspace: "a".into(), prefix: "{p}".into(), ..Default::default() }];
    let rows = v1::TransactionReadRequest { id: Some(attempt().into()), ranges, ..Default::default() };
    assert_eq!(needs(transactions.read(rows).await).as_deref(), read);
    let check = fulcrum_types::RangeToken { range: fulcrum_types::KeyRange::prefix(b"{p}"), ..Default::default() };
    let check = fulcrum_types::codec::encode_versioned(&check);
    let ranges = vec![v1::commit_request::CheckedRange { keyspace: "a".into(), check }];
    let checks = v1::CommitRequest { ranges, ..commit(attempt(), &[], &[]) };
    assert_eq!(needs(transactions.commit(checks).await).as_deref(), read);
}

#[fulcrum_sim_hosts::test]
async fn a_keyspace_without_a_right_looks_like_a_missing_one() {
    let world = World::new().await;
    let calls = world.calls(world.router(), &world.token("a", &["a:read", "a:write"]).await);
    for keyspace in ["b", "nowhere"] {
        let mut kv = calls.kv.clone();
        assert_eq!(needs(kv.get(get(keyspace)).await).unwrap(), format!("{keyspace}:read"));
        assert_eq!(needs(kv.put(put(keyspace)).await).unwrap(), format!("{keyspace}:write"));
        assert_eq!(needs(kv.scan(scan(keyspace)).await).unwrap(), format!("{keyspace}:read"));
        assert_eq!(needs(kv.watch(watch(keyspace)).await).unwrap(), format!("{keyspace}:read"));
        let put = pipelined(&calls, Op::Put(put(keyspace))).await;
        assert_eq!(put.unwrap(), format!("{keyspace}:write"));
        let mut transactions = calls.transactions.clone();
        let over_both = commit(attempt(), &["a"], &["a", keyspace]);
        assert_eq!(needs(transactions.commit(over_both).await).unwrap(), format!("{keyspace}:write"));
        let reads_other = commit(attempt(), &[keyspace], &["a"]);
        assert_eq!(needs(transactions.commit(reads_other).await).unwrap(), format!("{keyspace}:read"));
        let advise = v1::AdviseRequest { keyspace: keyspace.into(), within_us: None };
        assert_eq!(needs(calls.admin.clone().advise(advise).await).unwrap(), format!("{keyspace}:read"));
        let name = v1::GetKeyspaceRequest { name: keyspace.into(), required: None };
        assert_eq!(needs(calls.admin.clone().get_keyspace(name).await).unwrap(), format!("{keyspace}:read"));
        let only = v1::StatusRequest { keyspace: keyspace.into(), with_verdict: true };
        assert_eq!(needs(calls.admin.clone().status(only).await).unwrap(), format!("{keyspace}:read"));
    }
    let untouched = world.client(&world.root).await.keyspace("b").get("k").await.unwrap();
    assert_eq!(untouched.value.unwrap().value, "v");
    let alone = commit(attempt(), &["a"], &["a"]);
    assert_eq!(needs(calls.transactions.clone().commit(alone).await), None);
}

#[fulcrum_sim_hosts::test]
async fn lists_contain_only_readable_keyspaces() {
    let world = World::new().await;
    let mut reader = world.calls(world.router(), &world.token("reader", &["a:read"]).await);
    let mut writer = world.calls(world.router(), &world.token("writer", &["b:write"]).await);
    let listed = reader.admin.list_keyspaces(v1::ListKeyspacesRequest {}).await.unwrap().into_inner();
    let names: Vec<_> = listed.keyspaces.iter().map(|keyspace| keyspace.name.as_str()).collect();
    assert_eq!(names, ["a"]);
    let status = reader.admin.status(v1::StatusRequest::default()).await.unwrap().into_inner();
    assert!(status.groups.iter().all(|group| group.keyspace == "a") && status.groups.len() == 2);
    assert_eq!(status.nodes.len(), 3);
    for (calls, sees) in [(&mut reader, "a"), (&mut writer, "b")] {
        let mut maps = calls.admin.watch_map(v1::WatchMapRequest {}).await.unwrap().into_inner();
        let map = maps.message().await.unwrap().unwrap();
        let names: Vec<_> = map.keyspaces.iter().map(|keyspace| keyspace.name.as_str()).collect();
        assert_eq!((names, map.groups.len()), (vec![sees], 2));
    }
    // A caller without any read right cannot see the status.
    let denied = writer.admin.status(v1::StatusRequest::default()).await;
    assert_eq!(needs(denied).unwrap(), "any keyspace:read");
    // The list of in-doubt transactions omits keyspaces that the token cannot read. A request that names a keyspace
    // requires the right to read it.
    reader.transactions.list_in_doubt(v1::ListInDoubtRequest::default()).await.unwrap();
    let of_b = v1::ListInDoubtRequest { keyspace: "b".into(), ..v1::ListInDoubtRequest::default() };
    assert_eq!(needs(reader.transactions.list_in_doubt(of_b).await).unwrap(), "b:read");
}

#[fulcrum_sim_hosts::test]
async fn operator_commands_require_admin_and_are_audited() {
    let world = World::new().await;
    let data = world.token("data", &["*:read", "*:write"]).await;
    let mut calls = world.calls(world.router(), &data);
    let group = *world.cluster.store().load_map().await.unwrap().groups().keys().next().unwrap();
    let name = || "new".to_owned();
    let create = v1::CreateKeyspaceRequest { name: name(), spec: None };
    assert_eq!(needs(calls.admin.create_keyspace(create).await).unwrap(), "new:admin");
    let alter = v1::AlterKeyspaceRequest { name: "a".into(), spec: None };
    assert_eq!(needs(calls.admin.alter_keyspace(alter).await).unwrap(), "a:admin");
    let scale = v1::ScaleKeyspaceRequest { name: "a".into(), groups: 2 };
    assert_eq!(needs(calls.admin.scale_keyspace(scale).await).unwrap(), "a:admin");
    let drop = v1::DropKeyspaceRequest { name: "a".into(), force: false };
    assert_eq!(needs(calls.admin.drop_keyspace(drop.clone()).await).unwrap(), "a:admin");
    let promote = v1::PromoteRequest { group: group.0, node: 0 };
    assert_eq!(needs(calls.admin.promote(promote).await).unwrap(), format!("group {group}:admin"));
    let nowhere = v1::PromoteRequest { group: 999, node: 0 };
    assert_eq!(needs(calls.admin.promote(nowhere).await).unwrap(), "group g999:admin");
    let force = v1::ForceStartRequest { group: group.0, node: 1 };
    assert_eq!(needs(calls.admin.force_start(force).await).unwrap(), format!("group {group}:admin"));
    let close = v1::CloseLossesRequest { group: group.0, loss_ids: vec![1] };
    assert_eq!(needs(calls.admin.close_losses(close).await).unwrap(), format!("group {group}:admin"));
    let drain = v1::DrainNodeRequest { node: 1, abort: true };
    assert_eq!(needs(calls.admin.drain_node(drain).await).unwrap(), "*:admin");
    let remove = v1::RemoveNodeRequest { node: 1 };
    assert_eq!(needs(calls.admin.remove_node(remove).await).unwrap(), "*:admin");
    let reserve = v1::ReserveStopRequest { nodes: vec![1], duration_ms: 1000, version: 0 };
    assert_eq!(needs(calls.admin.reserve_stop(reserve).await).unwrap(), "*:admin");
    assert_eq!(needs(calls.admin.reserve_stop(v1::ReserveStopRequest::default()).await), None);
    let settings = v1::PlacementRequest { rebuilds: Some(1), ..v1::PlacementRequest::default() };
    assert_eq!(needs(calls.admin.placement(settings).await).unwrap(), "*:admin");
    assert_eq!(needs(calls.admin.finalize_upgrade(v1::FinalizeUpgradeRequest {}).await).unwrap(), "*:admin");
    let repair = v1::RepairMetadataRequest { force: false };
    assert_eq!(needs(calls.admin.repair_metadata(repair).await).unwrap(), "*:admin");
    assert_eq!(needs(calls.admin.placement(v1::PlacementRequest::default()).await), None);
    let resolve = v1::ResolveRequest { id: Some(attempt().into()), home_group: group.0, commit: false };
    assert_eq!(needs(calls.transactions.resolve(resolve).await).unwrap(), "*:admin");
    assert_eq!(needs(calls.backup.restore_tokens(v1::RestoreTokensRequest::default()).await).unwrap(), "*:admin");
    let make = v1::CreateTokenRequest { name: name(), ..v1::CreateTokenRequest::default() };
    assert_eq!(needs(calls.admin.create_token(make).await).unwrap(), "*:admin");
    assert_eq!(needs(calls.admin.list_tokens(v1::ListTokensRequest {}).await).unwrap(), "*:admin");
    let revoke = v1::RevokeTokenRequest { token: "data".into() };
    assert_eq!(needs(calls.admin.revoke_token(revoke).await).unwrap(), "*:admin");
    let rights = v1::SetTokenRightsRequest { token: "data".into(), rights: Vec::new() };
    assert_eq!(needs(calls.admin.set_token_rights(rights).await).unwrap(), "*:admin");

    // An admin of one keyspace may run the commands that affect only that keyspace.
    let mut of_a = world.calls(world.router(), &world.token("of-a", &["a:admin"]).await);
    assert_eq!(needs(of_a.admin.drop_keyspace(drop).await), None);
    let drop = v1::DropKeyspaceRequest { name: "b".into(), force: false };
    assert_eq!(needs(of_a.admin.drop_keyspace(drop).await).unwrap(), "b:admin");

    let lines: Vec<Value> = world.audit().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    // The module `backups` tests the other actions.
    for verb in fulcrum_server::auth::Verb::ALL.iter().copied().filter(|verb| !verb.name().starts_with("backup.")) {
        let refused = lines.iter().find(|line| line["verb"] == verb.name() && line["phase"] == "refused");
        let refused = refused.unwrap_or_else(|| panic!("the rejected command {} is not in the audit log", verb.name()));
        assert_eq!((&refused["name"], &refused["outcome"]), (&"data".into(), &"PERMISSION_DENIED".into()));
        assert_eq!(refused["token"], data.split('_').nth(1).unwrap());
        assert!(refused["peer"].as_str().unwrap().starts_with("127.0.0.1:"));
    }
    let of = |name: &str, verb: &str| -> Vec<String> {
        let mine = lines.iter().filter(|line| line["name"] == name && line["verb"] == verb);
        mine.map(|line| line["phase"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(of("of-a", "keyspace.drop"), ["begin", "end", "refused"]);
    assert!(of("root", "keyspace.create").starts_with(&["begin".into(), "end".into()]));
}

#[fulcrum_sim_hosts::test]
async fn the_client_library_sends_its_token_with_every_request() {
    let world = World::new().await;
    let address = world.router().to_string();
    let stranger = Client::connect(Config::new(&address)).await.err().unwrap();
    assert_eq!(stranger.request_error(), Some(&RequestError::Unauthenticated), "{stranger}");

    let path = world.folder.path().join("token");
    std::fs::write(&path, world.token("app", &["a:read", "a:write"]).await).unwrap();
    let config = Config::new(&address).token(Token::from_file(&path).unwrap());
    let client = Client::connect(config).await.unwrap();
    let (a, b) = (client.keyspace("a"), client.keyspace("b"));
    a.put("x", "1").await.unwrap();
    assert_eq!(a.get("x").await.unwrap().value.unwrap().value, "1");
    let pipeline = client.pipeline();
    assert!(a.put("x", "2").submit(&pipeline).await.unwrap().await.unwrap().applied());
    let denied = b.put("x", "1").submit(&pipeline).await.unwrap().await.unwrap_err();
    let needs = RequestError::Denied { scope: "b".into(), right: Right::Write };
    assert_eq!(denied.request_error(), Some(&needs));
    assert_eq!(b.put("x", "1").await.unwrap_err().request_error(), Some(&needs));
    let moved = client.transaction(async |t| {
        let seen = t.get("a", "x").await?;
        t.put("a", "y", seen.unwrap_or_default());
        Ok::<_, fulcrum_client::Error>(())
    });
    assert!(moved.await.unwrap().committed());

    // The token file changes while the client and its pipeline are running.
    assert!(a.put("x", "3").submit(&pipeline).await.unwrap().await.unwrap().applied());
    std::fs::write(&path, world.token("next", &["a:read", "a:write"]).await).unwrap();
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let admin = world.client(&world.root).await.admin();
    admin.revoke_token("app").await.unwrap();
    assert!(a.put("x", "4").submit(&pipeline).await.unwrap().await.unwrap().applied());
    admin.revoke_token("next").await.unwrap();
    let refused = a.put("x", "5").submit(&pipeline).await.unwrap().await.unwrap_err();
    assert!(
        matches!(refused.request_error(), Some(RequestError::Unauthenticated)) || !refused.nothing_applied(),
        "{refused}"
    );
}

/// Only real disks have files.
#[tokio::test]
#[ignore = "slow"]
async fn secrets_are_not_stored() {
    let world = World::new().await;
    let app = world.token("app", &["a:write"]).await;
    world.client(&app).await.keyspace("a").put("k", "v").await.unwrap();
    let spec = KeyspaceSpec::default();
    world.client(&app).await.admin().create_keyspace("c", spec).await.unwrap_err();
    let listed = world.client(&world.root).await.admin().list_tokens().await.unwrap();
    assert_eq!(listed.len(), 1);
    let digits = app.rsplit('_').next().unwrap().to_owned();
    assert!(!format!("{listed:?}").contains(&digits));
    let (root, data) = (world.root.rsplit('_').next().unwrap().to_owned(), world.folder.path().to_owned());
    let mut looked_at = 0;
    let mut folders = vec![data];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.file_name().unwrap() != "root" {
                // The cluster may have deleted or renamed the file since it was listed.
                let Ok(bytes) = std::fs::read(&path) else { continue };
                looked_at += 1;
                for secret in [&digits, &root] {
                    let found = bytes.windows(secret.len()).any(|window| window == secret.as_bytes());
                    assert!(!found, "{}", path.display());
                }
            }
        }
    }
    assert!(looked_at > 5, "too few files were searched");
}
