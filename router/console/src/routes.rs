//! The paths of the console, and their handlers.
//!
//! The page and the runbooks are public, because they contain nothing about the cluster. Everything below `api/` needs
//! a token. [`security`] has the checks.

use crate::assets::ASSETS;
use crate::browse::{self, Parameters};
use crate::inspector::Inspector;
use crate::options::ConsoleOptions;
use crate::poll::Feed;
use crate::reply::{HttpError, JsonResult};
use crate::{events, runbooks, security};
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::response::sse::{Event, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use fulcrum_server::auth::Caller;
use fulcrum_server::http_server::Client;
use futures::StreamExt;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of open pages.
const PAGES: usize = 32;
/// Maximum number of concurrent reads of keys, values and lost entries. Further reads wait.
const READS: usize = 4;
/// Maximum size of a request body for an extension.
const BODY_BYTES: usize = 64 * 1024;

/// The state of the handlers below `api/`.
struct Api {
    inspector: Arc<dyn Inspector>,
    feed: Arc<Feed>,
    shows_values: bool,
    pages: Arc<Semaphore>,
    reads: Semaphore,
}

impl Api {
    fn require_values(&self) -> Result<(), HttpError> {
        if self.shows_values {
            return Ok(());
        }
        let message = "this console shows no keys or values, because router.console_values is false";
        Err(HttpError::new(StatusCode::NOT_FOUND, "VALUES_HIDDEN", message))
    }
}

/// Returns all routes of a console. A later layer sees a request before an earlier one does.
pub(crate) fn all(inspector: Arc<dyn Inspector>, options: ConsoleOptions, feed: Arc<Feed>) -> Router {
    let mut routes = public_routes(&options)
        .merge(api_routes(inspector, &options, feed))
        .route_layer(from_fn(security::require_get));

    if let Some(extension) = &options.extension {
        let limited = extension.routes().layer(DefaultBodyLimit::max(BODY_BYTES));
        routes = routes.nest(&format!("{}/lab", options.prefix), limited);
    }

    routes
        .fallback(async || not_found())
        .layer(from_fn_with_state(Arc::<[String]>::from(options.hosts), security::require_known_host))
        .layer(map_response(security::add_headers))
}

fn public_routes(options: &ConsoleOptions) -> Router {
    let prefix = &options.prefix;
    let mut routes = Router::new().route(&format!("{prefix}/runbooks/{{name}}"), get(runbook));

    let added = options.extension.iter().flat_map(|extension| extension.assets());
    let assets: BTreeMap<_, _> = ASSETS.iter().chain(added).map(|asset| (asset.name, asset)).collect();
    for (name, asset) in assets {
        let path = format!("{prefix}/{}", name.trim_end_matches("index.html"));
        routes = routes.route(&path, get(([(header::CONTENT_TYPE, asset.content_type())], asset.text)));
    }

    // The links of the page are relative, so its address must end with `/`.
    if !prefix.is_empty() {
        routes = routes.route(prefix, get((StatusCode::FOUND, [(header::LOCATION, format!("{prefix}/"))])));
    }
    routes
}

fn api_routes(inspector: Arc<dyn Inspector>, options: &ConsoleOptions, feed: Arc<Feed>) -> Router {
    let api = Api {
        inspector: inspector.clone(),
        feed,
        shows_values: options.values,
        pages: Arc::new(Semaphore::new(PAGES)),
        reads: Semaphore::new(READS),
    };

    // `Router::nest` would shorten the path that the guard logs for a rejected token.
    let path = |name: &str| format!("{}/api/{name}", options.prefix);
    Router::new()
        .route(&path("events"), get(page_events))
        .route(&path("advice"), get(advice))
        .route(&path("keys"), get(keys))
        .route(&path("value"), get(value))
        .route(&path("certificates/{group}"), get(lost_entries))
        .route_layer(from_fn_with_state(inspector, security::authenticate))
        .with_state(Arc::new(api))
}

/// Returns a runbook as Markdown. A browser first gets a page, which then requests the Markdown and draws it.
async fn runbook(Path(name): Path<String>, headers: HeaderMap) -> Result<Response, HttpError> {
    let markdown = runbooks::find(&name).ok_or_else(not_found)?;
    let accepted = headers.get(header::ACCEPT).and_then(|types| types.to_str().ok());
    if accepted.is_some_and(|types| types.contains("text/html")) {
        return Ok(Html(include_str!("runbook.html")).into_response());
    }
    Ok(markdown.into_response())
}

async fn page_events(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(client): Extension<Arc<Client>>,
) -> Result<Response, HttpError> {
    let Ok(page) = api.pages.clone().try_acquire_owned() else {
        let message = format!("{PAGES} pages are already open at this router; close one, or use another router");
        return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "TOO_MANY_PAGES", message));
    };

    let events = events::stream(api.feed.subscribe(), caller).map(move |event| {
        // The stream owns the permit, so the page counts as open until its connection ends.
        let _page = &page;
        client.record_progress();
        Ok::<_, Infallible>(Event::default().event(event.name).data(event.json))
    });

    // Without this header, nginx holds events back until its buffer is full.
    Ok(([("x-accel-buffering", "no")], Sse::new(events)).into_response())
}

async fn advice(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    query: Query<Parameters>,
) -> JsonResult {
    let _permit = api.reads.acquire().await;
    Ok(Json(browse::advice(&*api.inspector, caller, &query).await?))
}

async fn keys(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    query: Query<Parameters>,
) -> JsonResult {
    api.require_values()?;
    let _permit = api.reads.acquire().await;
    Ok(Json(browse::keys(&*api.inspector, caller, &query).await?))
}

async fn value(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    query: Query<Parameters>,
) -> JsonResult {
    api.require_values()?;
    let _permit = api.reads.acquire().await;
    Ok(Json(browse::value(&*api.inspector, caller, &query).await?))
}

async fn lost_entries(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Path(group): Path<String>,
    query: Query<Parameters>,
) -> JsonResult {
    let _permit = api.reads.acquire().await;
    Ok(Json(browse::lost_entries(&*api.inspector, caller, &group, &query, api.shows_values).await?))
}

fn not_found() -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, "NOT_FOUND", "the console has no such path")
}
