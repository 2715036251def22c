//! The routes below `lab/`, with one handler for each control of the page.
//!
//! Most controls respond with an empty object. The page sees their effect in the next event of the console.
//!
//! A control that changes a fault holds the guard `_shared` until it returns. A scenario or a measurement holds the
//! same lock exclusively, so the two kinds of controls reject each other with `BUSY`.

use super::request::{
    ADDED, CLIENTS, CLOCK_S, DismissBody, EventsBody, JsonBody, LinksBody, LoadBody, NodeAction, NodeBody, RecordBody,
    RingBody, TopologyBody, UpBody, WriteBody, check_range, parse_key,
};
use super::{Controls, return_primaries};
use crate::fault::{Direction, Fault, Peers, ZoneFault};
use crate::lab::faults::Part;
use crate::lab::{Lab, LabError};
use crate::mutex::lock;
use crate::ring::Ring;
use crate::scenarios;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::post;
use axum::{Json, Router};
use fulcrum_api::task;
use fulcrum_cluster::ClusterMap;
use fulcrum_console::json::receipt;
use fulcrum_console::reply::{HttpError, JsonResult};
use fulcrum_types::NodeId;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Returns the routes of all controls.
pub(super) fn all(controls: Controls) -> Router {
    Router::new()
        .route("/nodes/{number}", post(change_node))
        .route("/links", post(set_links))
        .route("/metadata", post(set_metadata))
        .route("/zones/{zone}", post(set_zone))
        .route("/topology", post(set_topology))
        .route("/coordinator", post(kill_coordinator))
        .route("/load", post(set_load))
        .route("/heal", post(heal))
        .route("/dismiss", post(dismiss_losses))
        .route("/record", post(record))
        .route("/events", post(recorded_events))
        .route("/write", post(write))
        .route("/ring", post(ring))
        .route("/scenarios/{id}", post(start_scenario))
        .route("/tradeoff", post(start_tradeoff))
        .fallback(async || not_found())
        .layer(from_fn_with_state(controls.clone(), authorize_and_run))
        .with_state(controls)
}

/// Checks the key, and runs the handler on the lab's runtime. It then finishes even if the browser disconnects.
async fn authorize_and_run(controls: State<Controls>, request: Request, next: Next) -> Result<Response, HttpError> {
    controls.key.check(&request)?;
    let response = controls.runtime.spawn(next.run(request)).await;
    Ok(response.map_err(|error| LabError(format!("the control may have been applied: {error}")))?)
}

/// Kills, pauses, restarts, isolates or reconnects a node, or changes its clock or its link to the metadata store.
async fn change_node(
    controls: State<Controls>,
    Path(number): Path<String>,
    JsonBody(body): JsonBody<NodeBody>,
) -> JsonResult {
    let lab = &controls.lab;
    let node = NodeId(number.parse().map_err(|_| not_found())?);
    if !lab.nodes().contains(&node) {
        return Err(not_found());
    }

    let _shared = controls.shared()?;
    match body {
        NodeBody::Do(NodeAction::Kill) => lab.begin(Fault::Kill, node).await,
        NodeBody::Do(NodeAction::Pause) => lab.begin(Fault::Pause, node).await,
        NodeBody::Do(NodeAction::Restart) => lab.restart(node).await?,
        NodeBody::Do(NodeAction::Isolate) => lab.begin(Fault::ISOLATE, node).await,
        NodeBody::Do(NodeAction::Reconnect) => lab.reconnect(node),
        NodeBody::ClockS(seconds) => {
            lab.begin(Fault::JumpClock(check_range("clock_s", seconds, &CLOCK_S)?), node).await
        }
        NodeBody::Metadata(up) => switch(lab, Fault::Partition(Peers::Etcd, Direction::Both), node.into(), up).await,
    }
    empty_response()
}

async fn set_links(controls: State<Controls>, JsonBody(body): JsonBody<LinksBody>) -> JsonResult {
    let (fault, part) = body.fault(&controls.lab.nodes())?;
    let _shared = controls.shared()?;
    switch(&controls.lab, fault, part, body.is_up()).await;
    empty_response()
}

async fn set_metadata(controls: State<Controls>, JsonBody(body): JsonBody<UpBody>) -> JsonResult {
    let _shared = controls.shared()?;
    switch(&controls.lab, Fault::Kill, Part::Etcd, body.up).await;
    empty_response()
}

async fn set_zone(controls: State<Controls>, Path(zone): Path<String>, JsonBody(body): JsonBody<UpBody>) -> JsonResult {
    let zone = zone.parse().map_err(|_| not_found())?;
    let _shared = controls.shared()?;
    switch(&controls.lab, Fault::Zone(ZoneFault::Lost), Part::Zone(zone), body.up).await;
    empty_response()
}

async fn set_topology(controls: State<Controls>, JsonBody(body): JsonBody<TopologyBody>) -> JsonResult {
    let _shared = controls.shared()?;
    controls.lab.set_topology(body.id);
    empty_response()
}

async fn kill_coordinator(controls: State<Controls>) -> JsonResult {
    let _shared = controls.shared()?;
    controls.lab.kill_busy_coordinator().await?;
    empty_response()
}

async fn set_load(controls: State<Controls>, JsonBody(body): JsonBody<LoadBody>) -> JsonResult {
    let clients = check_range("clients", body.clients, &CLIENTS)?;
    let _shared = controls.shared()?;
    controls.lab.set_load(clients);
    empty_response()
}

/// Ends all faults, and starts to return the replicas and the primaries in the background.
async fn heal(controls: State<Controls>) -> JsonResult {
    let _shared = controls.shared()?;
    controls.lab.heal().await?;
    let task = task::spawn(return_primaries(controls.lab.clone(), controls.primary_return.clone()));
    *lock(&controls.primary_return_task) = Some(AbortOnDropHandle::new(task));
    empty_response()
}

/// Dismisses only the losses that the request names, because the user has not seen a later one.
async fn dismiss_losses(controls: State<Controls>, JsonBody(body): JsonBody<DismissBody>) -> JsonResult {
    let _shared = controls.shared()?;
    let dismissed = controls.dismiss_losses(|loss| body.losses.contains(&(loss.group, loss.new_epoch)));
    dismissed.await.map_err(LabError::from)?;
    empty_response()
}

/// Starts a new recording of a group, or stops recording.
async fn record(controls: State<Controls>, JsonBody(body): JsonBody<RecordBody>) -> JsonResult {
    let _shared = controls.shared()?;
    let recorder = controls.lab.recorder();
    if let Some(group) = body.group {
        recorder.begin(Instant::now());
        recorder.add_diagram(&[group]);
    } else {
        recorder.finish();
    }
    empty_response()
}

async fn recorded_events(controls: State<Controls>, JsonBody(body): JsonBody<EventsBody>) -> JsonResult {
    Ok(Json(controls.lab.recorder().page(body.from)))
}

/// Writes one key through the router, and returns the receipt.
async fn write(controls: State<Controls>, JsonBody(body): JsonBody<WriteBody>) -> JsonResult {
    let keyspace = controls.lab.client().keyspace(body.keyspace);
    let written = keyspace.put(parse_key(&body.key)?, body.value).await.map_err(|error| write_failed(&error))?;
    Ok(Json(json!({ "receipt": receipt(&written.receipt) })))
}

/// Shows where the slots of a keyspace would be after adding groups. Changes nothing.
async fn ring(controls: State<Controls>, JsonBody(body): JsonBody<RingBody>) -> JsonResult {
    let added = check_range("added", body.added, &ADDED)?;
    let key = parse_key(&body.key)?;
    if let Some([before, after]) = &*lock(controls.lab.shown_split())
        && after.name == body.keyspace
    {
        return Ok(Json(json!(Ring::between(before, after, &key))));
    }

    let map = controls.lab.map().await?;
    match Ring::preview(ClusterMap::clone(&map), &body.keyspace, &key, added) {
        Ok(ring) => Ok(Json(json!(ring))),
        Err(error) => Err(HttpError::new(StatusCode::BAD_REQUEST, "INVALID_REQUEST", error.to_string())),
    }
}

async fn start_scenario(controls: State<Controls>, Path(id): Path<String>) -> JsonResult {
    let scenario = scenarios::find(&id).ok_or_else(not_found)?;
    let exclusive = controls.exclusive()?;
    task::spawn(async move { controls.play(scenario, exclusive).await });
    empty_response()
}

async fn start_tradeoff(controls: State<Controls>) -> JsonResult {
    let exclusive = controls.exclusive()?;
    task::spawn(async move { controls.measure(exclusive).await });
    empty_response()
}

/// Ends a fault if the request asks for `up`, and otherwise begins it.
async fn switch(lab: &Lab, fault: Fault, part: Part, up: bool) {
    if up {
        lab.end(fault, part);
    } else {
        lab.begin(fault, part).await;
    }
}

fn empty_response() -> JsonResult {
    Ok(Json(json!({})))
}

fn not_found() -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, "NOT_FOUND", "the lab has no such control")
}

fn write_failed(error: &fulcrum_client::Error) -> HttpError {
    let status = match error.action() {
        fulcrum_types::ErrorAction::FixRequest => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    HttpError::new(status, error.code(), error.to_string())
}
