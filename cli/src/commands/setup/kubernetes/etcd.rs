//! Moves the members of the chart's etcd between their plain and their encrypted peer port.
//!
//! etcd stores the peer URLs with its data, so a restart with other flags does not change them. Between open and
//! closed, members listen on both ports, and their clients can use plain text.

use super::api::send;
use super::failure;
use crate::context::note;
use crate::exit::CliError;
use anyhow::{Context, anyhow};
use backon::{ConstantBuilder, Retryable};
use fulcrum_api::sockets;
use reqwest::{Client, Url};
use serde_json::{Value, json};
use std::time::Duration;

/// The scheme and port of a peer URL.
#[derive(Clone, Copy)]
pub(super) struct PeerPort(&'static str, u16);
pub(super) const PLAIN: PeerPort = PeerPort("http", 2380);
pub(super) const ENCRYPTED: PeerPort = PeerPort("https", 2382);

/// The members restart meanwhile, so the retries last for at least 10 minutes.
const RETRIES: ConstantBuilder = ConstantBuilder::new().with_delay(Duration::from_secs(2)).with_max_times(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `member update` for one member at a time, once that member listens on `port`.
pub(super) async fn move_members(http: &Client, etcd: &str, port: PeerPort) -> Result<(), CliError> {
    let attempts = (|| try_move_members(http, etcd, port)).retry(RETRIES);
    attempts.notify(|error, _| note(format!("waiting for etcd: {error:#}"))).await.map_err(|error| {
        failure("cannot update all members of etcd", format!("{error:#}"))
            .remedy("start all members; this pod then continues by itself")
    })
}

async fn try_move_members(http: &Client, etcd: &str, PeerPort(scheme, port): PeerPort) -> anyhow::Result<()> {
    let list = call(http, etcd, "list", json!({})).await?;
    for member in list["members"].as_array().context("etcd lists no members")? {
        let current = member["peerURLs"][0].as_str().context("a member has no peer URL")?;
        let url = Url::parse(current)?;
        let host = url.host_str().context("a peer URL has no host")?;
        let wanted = format!("{scheme}://{host}:{port}");
        if current == wanted {
            continue;
        }

        let connected = tokio::time::timeout(CONNECT_TIMEOUT, sockets::connect((host, port))).await;
        connected.ok().and_then(Result::ok).ok_or_else(|| anyhow!("{wanted} accepts no connection"))?;
        call(http, etcd, "update", json!({"ID": member["ID"], "peerURLs": [wanted]})).await?;
        note(format!("moved a member of etcd to {wanted}"));
    }
    Ok(())
}

async fn call(http: &Client, etcd: &str, verb: &str, request: Value) -> anyhow::Result<Value> {
    let response = send(http.post(format!("{etcd}/v3/cluster/member/{verb}")).body(request.to_string())).await?;
    response.with_context(|| format!("etcd answered `member {verb}` with the status 404"))
}
