//! Decides whether a request may use the controls.
//!
//! The key keeps out other users of the machine. The `Origin` check keeps out other sites in the user's browser, even
//! if they have learned the key. The console has already checked `Host`.

use crate::lab::LabError;
use axum::http::header::{HOST, ORIGIN};
use axum::http::{HeaderValue, Method, Request, StatusCode};
use fulcrum_console::reply::HttpError;
use ring::rand::{SecureRandom, SystemRandom};
use subtle::ConstantTimeEq;

/// The header that carries the key.
pub(super) const KEY_HEADER: &str = "x-lab-key";

/// The secret of one start of the lab: 128 random bits, in hexadecimal.
#[derive(Clone)]
pub(super) struct LabKey(String);

impl LabKey {
    pub(super) fn random() -> Result<Self, LabError> {
        let mut bytes = [0; 16];
        let filled = SystemRandom::new().fill(&mut bytes);
        filled.map_err(|_| LabError("cannot create the lab's key: the system has no random source".to_owned()))?;
        Ok(Self(format!("{:032x}", u128::from_be_bytes(bytes))))
    }

    pub(super) fn text(&self) -> &str {
        &self.0
    }

    /// Accepts only a `POST` from the lab's own page with this key.
    pub(super) fn check<T>(&self, request: &Request<T>) -> Result<(), HttpError> {
        if request.method() != Method::POST {
            let message = "controls accept only POST; nothing was changed";
            return Err(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "WRONG_METHOD", message));
        }

        let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
        let origin = header(ORIGIN.as_str()).and_then(|origin| origin.strip_prefix(b"http://"));
        if origin.is_none() || origin != header(HOST.as_str()) {
            let message = "the request is not from the lab's page; nothing was changed; send the page's Origin";
            return Err(HttpError::new(StatusCode::FORBIDDEN, "WRONG_ORIGIN", message));
        }

        // The time of the comparison must not reveal a prefix of the key.
        if !bool::from(header(KEY_HEADER).unwrap_or_default().ct_eq(self.0.as_bytes())) {
            let message = "the key is wrong; nothing was changed; open the address that `fulcrum lab` printed";
            return Err(HttpError::new(StatusCode::FORBIDDEN, "WRONG_KEY", message));
        }
        Ok(())
    }
}
