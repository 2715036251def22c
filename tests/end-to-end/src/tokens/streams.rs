//! Watches and pipelines must end when their token is revoked, expires or has its rights changed.

use super::world::{TIMEOUT, TokenClients, World, get, put, watch};
use super::{message, needs};
use fulcrum_api::task;
use fulcrum_api::wire::batch::PipelineRequest;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_client::{Client, Config, Token, WatchEvent};
use futures::TryStreamExt;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

/// Maximum time until streams end after their token is revoked.
const ENDS_WITHIN: Duration = Duration::from_secs(5);

/// Starts a watch and a pipeline, and waits until both are served.
async fn running(calls: &TokenClients) -> (mpsc::Sender<PipelineRequest>, Vec<tokio::task::JoinHandle<Status>>) {
    let mut kv = calls.kv.clone();
    let mut watched = kv.watch(watch("a")).await.unwrap().into_inner();
    watched.message().await.unwrap().unwrap();
    let (send, asked) = mpsc::channel(4);
    send.send(message(Op::Get(get("a")))).await.unwrap();
    let mut answers = kv.pipeline(ReceiverStream::new(asked)).await.unwrap().into_inner();
    answers.message().await.unwrap().unwrap();
    let until_it_ends = task::spawn(async move {
        loop {
            match watched.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the watch ended without an error"),
                Err(status) => return status,
            }
        }
    });
    let end = task::spawn(async move {
        loop {
            match answers.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the pipeline ended without an error"),
                Err(status) => return status,
            }
        }
    });
    (send, vec![until_it_ends, end])
}

async fn ended(streams: Vec<tokio::task::JoinHandle<Status>>) -> Vec<Code> {
    let mut codes = Vec::new();
    for stream in streams {
        let status = tokio::time::timeout(ENDS_WITHIN, stream).await.expect("the stream is still open");
        codes.push(status.unwrap().code());
    }
    codes
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn streams_end_with_their_token_at_every_service() {
    let mut world = World::new().await;
    let other_router = world.cluster.add_router().await.unwrap();
    let admin = world.client(&world.root).await.admin();
    let unauthenticated = vec![Code::Unauthenticated; 2];

    let text = world.token("app", &["a:read"]).await;
    let calls = world.calls(world.router(), &text);
    let (send, streams) = running(&calls).await;
    let elsewhere = world.calls(other_router, &text);
    let (send_elsewhere, streams_elsewhere) = loop {
        // The other router learns of the new token through its watch on the metadata store, so retry until it accepts
        // the token.
        if elsewhere.kv.clone().get(get("a")).await.is_ok() {
            break running(&elsewhere).await;
        }
    };
    admin.revoke_token("app").await.unwrap();
    let refused = calls.kv.clone().get(get("a")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "new requests fail immediately");
    assert_eq!(ended(streams).await, unauthenticated);
    assert_eq!(ended(streams_elsewhere).await, unauthenticated);
    drop((send, send_elsewhere));

    // Changed rights also end the streams. The client can open them again.
    let calls = world.calls(world.router(), &world.token("second", &["a:read"]).await);
    let (_send, streams) = running(&calls).await;
    admin.set_token_rights("second", &["a:write".parse().unwrap()]).await.unwrap();
    assert!(ended(streams).await.iter().all(|code| *code == Code::Unknown));
    assert_eq!(needs(calls.kv.clone().put(put("a")).await), None);
    assert_eq!(needs(calls.kv.clone().get(get("a")).await).unwrap(), "a:read");

    let soon = world.expiring("third", &["a:read"], Some(Duration::from_secs(2))).await;
    let (_send, streams) = running(&world.calls(world.router(), &soon)).await;
    assert_eq!(ended(streams).await, unauthenticated);
}

#[fulcrum_sim_hosts::test]
async fn a_watch_and_a_waiting_lock_survive_the_replacement_of_their_token() {
    let world = World::new().await;
    let root = world.client(&world.root).await;
    let path = world.folder.path().join("app-token");
    std::fs::write(&path, world.token("first", &["a:read", "a:write"]).await).unwrap();
    let config = Config::new(world.router().to_string()).deadline(TIMEOUT).token(Token::from_file(&path).unwrap());
    let keys = Client::new(config).unwrap().keyspace("a");

    let held = root.keyspace("a").lock("leader").await.unwrap();
    let standby = keys.clone();
    let standby = task::spawn(async move { standby.lock("leader").await });
    let mut events = keys.watch().key("colour").events();
    events.try_next().await.unwrap();

    // The file keeps its time, so only the rejection makes the client read it.
    let modified_at = path.metadata().unwrap().modified().unwrap();
    std::fs::write(&path, world.token("second", &["a:read", "a:write"]).await).unwrap();
    std::fs::File::options().write(true).open(&path).unwrap().set_modified(modified_at).unwrap();
    root.admin().revoke_token("first").await.unwrap();

    root.keyspace("a").put("colour", "green").await.unwrap();
    held.release().await.unwrap();
    while !matches!(events.try_next().await.unwrap(), Some(WatchEvent::Change { .. })) {}
    assert!(standby.await.unwrap().unwrap().release().await.unwrap());

    root.admin().revoke_token("second").await.unwrap();
    assert_eq!(keys.watch().events().try_next().await.unwrap_err().code(), "UNAUTHENTICATED");
}
