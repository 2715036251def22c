//! Checks each request and passes it to its handler.
//!
//! The checks run in this order: the `Host` header, the method, and for `api/` the calling site and the token. The page
//! and the runbooks are public, because they contain nothing about the cluster.

use crate::Inspector;
use crate::console::assets::ASSETS;
use crate::console::browse::{self, Query};
use crate::console::options::{ConsoleOptions, Extension};
use crate::console::poll::Feed;
use crate::console::{events, reply, runbooks};
use bytes::Bytes;
use fulcrum_server::auth::Caller;
use fulcrum_server::http_server::{Body, Client};
use fulcrum_types::RequestError;
use futures::StreamExt;
use http::header::{self, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;

/// Maximum number of open pages.
const PAGES: usize = 32;
/// Maximum number of concurrent reads of keys, values and lost entries. Further reads wait.
const READS: usize = 4;
/// Maximum size of a request body for an extension.
const BODY_BYTES: usize = 64 * 1024;

const SECURITY_HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; \
         frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

/// Everything that the handlers need.
pub(crate) struct Routes {
    inspector: Inspector,
    options: ConsoleOptions,
    feed: Arc<Feed>,
    pages: Arc<Semaphore>,
    reads: Semaphore,
}

impl Routes {
    pub(crate) fn new(inspector: Inspector, options: ConsoleOptions, feed: Arc<Feed>) -> Self {
        Self { inspector, options, feed, pages: Arc::new(Semaphore::new(PAGES)), reads: Semaphore::new(READS) }
    }

    /// Answers a request. Every response has the security headers.
    pub(crate) async fn answer(&self, request: Request<Incoming>, client: &Arc<Client>) -> Response<Body> {
        let mut response = self.route(request, client).await;
        for (name, value) in SECURITY_HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, request: Request<Incoming>, client: &Arc<Client>) -> Response<Body> {
        let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        if !host.is_some_and(|host| is_known_host(host, &self.options.hosts)) {
            let message = "the console does not know this host name; add it to router.console_hosts";
            return whole(reply::error(StatusCode::MISDIRECTED_REQUEST, "UNKNOWN_HOST", message));
        }
        let path = match request.uri().path().strip_prefix(&self.options.prefix) {
            Some(path) if path.starts_with('/') => path,
            Some("") => return whole(redirect_to_page(&self.options.prefix)),
            _ => return whole(not_found()),
        };
        if path.starts_with("/lab/") {
            return whole(match &self.options.extension {
                Some(extension) => extend(extension.as_ref(), request).await,
                None => not_found(),
            });
        }
        if request.method() != Method::GET {
            let message = "the console is read-only; nothing was changed; use GET";
            let mut response = reply::error(StatusCode::METHOD_NOT_ALLOWED, "READ_ONLY", message);
            let allowed = HeaderValue::from_static("GET");
            response.headers_mut().insert(header::ALLOW, allowed);
            return whole(response);
        }
        let Some(name) = path.strip_prefix("/api/") else {
            return whole(public_file(path));
        };
        // Another site cannot read the response, but its requests could occupy all pages of a console without tokens.
        let site = request.headers().get("sec-fetch-site");
        if site.is_some_and(|site| site == "cross-site" || site == "same-site") {
            let message = "only the console's own page may call this API; open the page itself";
            return whole(reply::error(StatusCode::FORBIDDEN, "OTHER_SITE", message));
        }
        match self.authenticate(&request, client) {
            Err(error) => whole(reply::request_error(&error)),
            Ok(caller) if name == "events" => self.events(caller, client),
            Ok(caller) => whole(self.read(caller, name, Query(request.uri().query().unwrap_or(""))).await),
        }
    }

    fn authenticate(&self, request: &Request<Incoming>, client: &Arc<Client>) -> Result<Caller, RequestError> {
        let caller = self.inspector.guard().http_client(request, client.peer)?;
        caller.may_look()?;
        client.authenticated.store(true, Ordering::Relaxed);
        Ok(caller)
    }

    fn events(&self, caller: Caller, client: &Arc<Client>) -> Response<Body> {
        let Ok(page) = self.pages.clone().try_acquire_owned() else {
            let message = format!("{PAGES} pages are already open at this router; close one, or use another router");
            return whole(reply::error(StatusCode::SERVICE_UNAVAILABLE, "TOO_MANY_PAGES", &message));
        };
        let client = client.clone();
        let frames = events::stream(self.feed.subscribe(), caller).map(move |events| {
            // The stream owns the permit, so the page counts as open until its connection ends.
            let _page = &page;
            client.progress.notify_one();
            Ok(Frame::data(events))
        });
        let body = StreamBody::new(frames).boxed_unsync();
        let mut response = reply::typed(StatusCode::OK, "text/event-stream", body);
        // Without this header, nginx holds events back until its buffer is full.
        response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
        response
    }

    async fn read(&self, caller: Caller, name: &str, query: Query<'_>) -> Response<Bytes> {
        let values = self.options.values;
        let _permit = self.reads.acquire().await;
        let read = match (name, name.strip_prefix("certificates/")) {
            ("keys" | "value", _) if !values => {
                let message = "this console shows no keys or values, because router.console_values is false";
                return reply::error(StatusCode::NOT_FOUND, "VALUES_HIDDEN", message);
            }
            ("keys", _) => browse::keys(&self.inspector, caller, query).await,
            ("value", _) => browse::value(&self.inspector, caller, query).await,
            (_, Some(group)) => browse::lost_entries(&self.inspector, caller, group, query, values).await,
            _ => return not_found(),
        };
        match read {
            Ok(json) => reply::json(StatusCode::OK, &json),
            Err(error) => reply::request_error(&error),
        }
    }
}

async fn extend(extension: &dyn Extension, request: Request<Incoming>) -> Response<Bytes> {
    let (head, body) = request.into_parts();
    let Ok(body) = Limited::new(body, BODY_BYTES).collect().await else {
        let message = "the request body is incomplete or larger than 64 KiB; the request was not applied";
        return reply::error(StatusCode::PAYLOAD_TOO_LARGE, "INVALID_BODY", message);
    };
    extension.handle(Request::from_parts(head, body.to_bytes())).await
}

fn public_file(path: &str) -> Response<Bytes> {
    if let Some(text) = path.strip_prefix("/runbooks/").and_then(runbooks::find) {
        return reply::typed(StatusCode::OK, "text/plain; charset=utf-8", text.into());
    }
    match ASSETS.iter().find(|(known, ..)| *known == path) {
        Some((_, content_type, content)) => reply::typed(StatusCode::OK, content_type, Bytes::from_static(content)),
        None => not_found(),
    }
}

/// The links of the page are relative, so its address must end with `/`.
fn redirect_to_page(prefix: &str) -> Response<Bytes> {
    let response = Response::builder().status(StatusCode::FOUND).header(header::LOCATION, format!("{prefix}/"));
    response.body(Bytes::new()).unwrap_or_else(|_| not_found())
}

fn not_found() -> Response<Bytes> {
    reply::error(StatusCode::NOT_FOUND, "NOT_FOUND", "the console has no such path")
}

fn whole(response: Response<Bytes>) -> Response<Body> {
    response.map(|body| Full::new(body).boxed_unsync())
}

/// Whether a `Host` header names this console. DNS rebinding needs a name that the attacker controls, so every IP
/// address is safe. The port is not checked, because tunnels and load balancers change it.
fn is_known_host(header: &str, names: &[String]) -> bool {
    let Ok(authority) = header.parse::<Authority>() else {
        return false;
    };
    let host = authority.host();
    let mut names = names.iter().map(String::as_str).chain(["localhost"]);
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    !header.contains('@') && (is_address || names.any(|name| name.eq_ignore_ascii_case(host)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_localhost_and_configured_names_are_known_hosts() {
        let names = ["db.example.com".to_owned()];
        for host in ["127.0.0.1:7480", "[::1]:80", "10.0.0.7", "localhost:9", "DB.example.com:443"] {
            assert!(is_known_host(host, &names), "{host}");
        }
        for host in [
            "",
            "example.com",
            "127.0.0.1.example.com",
            "localhost.example.com:7480",
            "x.db.example.com",
            "example.com@127.0.0.1",
        ] {
            assert!(!is_known_host(host, &names), "{host}");
        }
    }
}
