//! The middleware that protects the console.
//!
//! The checks run in this order: the `Host` header, the method, and for `api/` the calling site and the token.

use crate::inspector::Inspector;
use crate::reply::HttpError;
use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::uri::Authority;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use fulcrum_server::http_server::Client;
use std::net::IpAddr;
use std::sync::Arc;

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

/// Adds the security headers to every response.
pub(super) async fn add_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Rejects a request to a name other than the configured `hosts`, which prevents DNS rebinding.
pub(super) async fn require_known_host(
    State(hosts): State<Arc<[String]>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    if !host.is_some_and(|host| is_known_host(host, &hosts)) {
        let message = "the console does not know this host name; add it to router.console_hosts";
        return Err(HttpError::new(StatusCode::MISDIRECTED_REQUEST, "UNKNOWN_HOST", message));
    }
    Ok(next.run(request).await)
}

/// Rejects every method but `GET`, before any token is checked.
pub(super) async fn require_get(request: Request, next: Next) -> Response {
    if request.method() != Method::GET {
        let message = "the console is read-only; nothing was changed; use GET";
        let error = HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "READ_ONLY", message);
        return ([(header::ALLOW, "GET")], error).into_response();
    }
    next.run(request).await
}

/// Requires a token with a read right, and passes its `Caller` to the handler as an extension.
pub(super) async fn authenticate(
    State(inspector): State<Arc<dyn Inspector>>,
    Extension(client): Extension<Arc<Client>>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    // Another site cannot read the response, but its requests could occupy all pages of a console without tokens.
    let site = request.headers().get("sec-fetch-site");
    if site.is_some_and(|site| site == "cross-site" || site == "same-site") {
        let message = "only the console's own page may call this API; open the page itself";
        return Err(HttpError::new(StatusCode::FORBIDDEN, "OTHER_SITE", message));
    }

    let caller = inspector.guard().http_client(&request, client.peer())?;
    caller.authorize_listing()?;
    client.mark_authenticated();

    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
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
