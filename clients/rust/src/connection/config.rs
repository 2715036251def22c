//! The settings of a client, and the checks of its addresses.

#[cfg(feature = "tracing-opentelemetry")]
mod current_span;

use crate::connection::token::Token;
use crate::connection::transport::Transport;
use crate::timers::{DEFAULT_CONNECT_TIMEOUT, DEFAULT_DEADLINE, TIME_LIMIT_MAX};
use crate::values::error::Error;
use fulcrum_api::secret::mask;
use fulcrum_api::tls::{ClientFiles, ClientTls};
use fulcrum_types::TraceContext;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The address of `fulcrum dev`.
const DEV_ROUTER: &str = "127.0.0.1:7400";

/// A function that returns the caller's span. See [`Config::trace_parent`].
type TraceParent = Option<fn() -> Option<TraceContext>>;
#[cfg(feature = "tracing-opentelemetry")]
const DEFAULT_TRACE_PARENT: TraceParent = Some(current_span::current_span);
#[cfg(not(feature = "tracing-opentelemetry"))]
const DEFAULT_TRACE_PARENT: TraceParent = None;

/// Addresses of the routers, timeouts, encryption and token.
///
/// ```
/// use fulcrum_client::Config;
/// use std::time::Duration;
///
/// let config = Config::new("http://127.0.0.1:7400")
///     .or("http://127.0.0.1:7500")
///     .deadline(Duration::from_secs(2));
/// assert_eq!(config.routers().len(), 2);
/// ```
#[derive(Clone, Debug)]
pub struct Config {
    routers: Vec<String>,
    deadline: Duration,
    connect_timeout: Duration,
    pub(crate) trace_parent: TraceParent,
    /// An error comes from the environment, as does one in `tls`. Creating the client reports it.
    token: Result<Option<Token>, Error>,
    token_in_clear: bool,
    tls: Result<Option<Arc<ClientTls>>, Error>,
}

/// TLS settings: the authority that the client trusts and, optionally, the client's own certificate. All files are in
/// PEM format. They are read again for every new connection.
///
/// ```no_run
/// use fulcrum_client::{Config, Tls};
///
/// # fn main() -> Result<(), fulcrum_client::Error> {
/// let config = Config::new("localhost:7400").tls(Tls::by("ca.pem").certificate("client.pem", "client.key"))?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Tls(ClientFiles);

impl Tls {
    /// Trusts servers whose certificates were issued by this authority.
    #[must_use]
    pub fn by(authority: impl Into<PathBuf>) -> Self {
        Self(ClientFiles { ca: authority.into(), identity: None, server_name: None })
    }

    /// Presents this certificate to servers that request one.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.0.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Expects this name in the server's certificate, instead of the host in the address.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.0.server_name = Some(name.into());
        self
    }

    /// Reads the variables `FULCRUM_TLS_*`. Returns `None` if none is set.
    fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> Result<Option<Self>, Error> {
        let invalid = |reason: &str| Err(Error::Config { reason: reason.into() });
        let identity = match (variable("FULCRUM_TLS_CERT"), variable("FULCRUM_TLS_KEY")) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => return invalid("only one of FULCRUM_TLS_CERT and FULCRUM_TLS_KEY is set; set both or neither"),
        };
        let server_name = variable("FULCRUM_TLS_SERVER_NAME").map(|name| name.to_string_lossy().into_owned());

        match variable("FULCRUM_TLS_CA") {
            Some(ca) => Ok(Some(Self(ClientFiles { ca: ca.into(), identity, server_name }))),
            None if identity.is_none() && server_name.is_none() => Ok(None),
            None => invalid("the other FULCRUM_TLS variables require FULCRUM_TLS_CA; set it to the authority's file"),
        }
    }

    fn open(self) -> Result<Arc<ClientTls>, Error> {
        ClientTls::open(self.0).map(Arc::new).map_err(|error| Error::Config { reason: mask(&error.to_string()) })
    }
}

impl Config {
    /// Creates a configuration with one router. The address is `http://host:port`, `https://host:port` for encryption,
    /// or `host:port`.
    #[must_use]
    pub fn new(router: impl Into<String>) -> Self {
        Self {
            routers: vec![router.into()],
            deadline: DEFAULT_DEADLINE,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            trace_parent: DEFAULT_TRACE_PARENT,
            token: Ok(None),
            token_in_clear: false,
            tls: Ok(None),
        }
    }

    /// Creates a configuration from the environment, and reads the files that it names. An empty variable counts as
    /// unset. [`Client::new`](crate::Client::new) reports an invalid one, unless a later call replaces its setting.
    ///
    /// | variable | meaning |
    /// | --- | --- |
    /// | `FULCRUM_ROUTER` | Routers, separated by commas. Default: `127.0.0.1:7400`, the address of `fulcrum dev` |
    /// | `FULCRUM_TOKEN_FILE`, else `FULCRUM_TOKEN` | See [`Token::from_env`] |
    /// | `FULCRUM_TLS_CA`, `FULCRUM_TLS_CERT`, `FULCRUM_TLS_KEY`, `FULCRUM_TLS_SERVER_NAME` | See [`Tls`] |
    #[must_use]
    pub fn from_env() -> Self {
        let listed = std::env::var("FULCRUM_ROUTER").unwrap_or_default();
        let mut config = Self::new(DEV_ROUTER);
        if !listed.trim().is_empty() {
            config.routers = listed.split(',').map(|router| router.trim().to_owned()).collect();
        }

        let tls = Tls::from_variables(|name| std::env::var_os(name).filter(|value| !value.is_empty()));
        config.tls = tls.and_then(|tls| tls.map(Tls::open).transpose());
        config.token = Token::from_env();
        config
    }

    /// Encrypts all connections. The client never falls back to plain text, and rejects addresses that begin with
    /// `http://`.
    ///
    /// # Errors
    /// A file cannot be read or has invalid contents, or the certificate has expired.
    pub fn tls(mut self, tls: Tls) -> Result<Self, Error> {
        self.tls = Ok(Some(tls.open()?));
        Ok(self)
    }

    /// Adds a router. The client uses it if the previous ones cannot be reached.
    #[must_use]
    pub fn or(mut self, router: impl Into<String>) -> Self {
        self.routers.push(router.into());
        self
    }

    /// Default time limit for one request, including all its retries. Default: 5 s.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline.min(TIME_LIMIT_MAX);
        self
    }

    /// Time that a request waits for a connection before it tries the next router. Default: 1 s. The attempt continues
    /// for up to 10 s, and later requests use its connection.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout.min(TIME_LIMIT_MAX);
        self
    }

    /// Makes requests part of the caller's trace. The client calls `current` once per request. `current` returns the
    /// caller's span, if its trace is recorded. With the feature `tracing-opentelemetry`, the default is the
    /// current OpenTelemetry span. Otherwise, requests do not join a trace by default.
    #[must_use]
    pub fn trace_parent(mut self, current: fn() -> Option<TraceContext>) -> Self {
        self.trace_parent = Some(current);
        self
    }

    /// Sends this token with every call. Over unencrypted connections, the token is sent only to loopback addresses:
    /// see [`Config::token_in_clear`].
    #[must_use]
    pub fn token(mut self, token: Token) -> Self {
        self.token = Ok(Some(token));
        self
    }

    /// Allows sending the token to other machines over unencrypted connections. Anyone with access to the network
    /// traffic can then steal it.
    #[must_use]
    pub fn token_in_clear(mut self, allowed: bool) -> Self {
        self.token_in_clear = allowed;
        self
    }

    /// The configured routers, in the order in which they are tried.
    #[must_use]
    pub fn routers(&self) -> &[String] {
        &self.routers
    }

    pub(crate) fn default_deadline(&self) -> Duration {
        self.deadline
    }

    /// Creates a transport to `address`. The transport connects on first use, and reconnects whenever the connection
    /// has broken.
    pub(crate) fn transport(&self, address: &str) -> Result<Transport, Error> {
        if self.deadline.is_zero() || self.connect_timeout.is_zero() {
            let reason = "with a deadline or connect timeout of 0, every request fails; use a positive time".into();
            return Err(Error::Config { reason });
        }

        let tls = self.tls.clone()?;
        let address = self.with_scheme(address)?;
        let transport = Transport::new(&address, self.connect_timeout, tls)?;
        let Some(token) = self.token.clone()? else { return Ok(transport) };

        // Other machines must not see the token in plain text, unless the caller allows it.
        if transport.can_be_overheard() && !self.token_in_clear {
            let reason = format!(
                "refusing to send the token to {address} over an unencrypted connection; use TLS or a loopback \
                 address, or allow this with `Config::token_in_clear` or `--token-in-clear`"
            );
            return Err(Error::Config { reason });
        }
        Ok(transport.with_token(token))
    }

    /// Completes an address of the form `host:port`.
    fn with_scheme(&self, address: &str) -> Result<String, Error> {
        if address.contains("://") {
            return Ok(address.to_owned());
        }

        let lacks_port = address.parse::<http::uri::Authority>().is_ok_and(|host| host.port().is_none());
        if lacks_port {
            let reason = format!("invalid address '{address}': the port is missing; use for example {address}:7400");
            return Err(Error::Config { reason });
        }

        let scheme = if matches!(self.tls, Ok(Some(_))) { "https" } else { "http" };
        Ok(format!("{scheme}://{address}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_is_optional() {
        let config = Config::new("127.0.0.1:1").or("http://[::1]:2");
        for router in config.routers() {
            assert!(config.transport(router).is_ok(), "{router}");
        }
    }

    #[test]
    fn a_token_is_sent_unencrypted_only_over_loopback() {
        let token = Token::new(&format!("fulcrum_00000000000000ff_{}", "0".repeat(64))).unwrap();
        let config = Config::new("").token(token);
        for here in ["http://127.0.0.1:1", "http://[::1]:1", "http://localhost:1", "http://127.8.9.1:1"] {
            assert!(config.transport(here).is_ok(), "{here}");
        }
        for elsewhere in ["http://10.0.0.1:1", "http://db.example:1", "http://localhost.example:1", "http://[::2]:1"] {
            let error = config.transport(elsewhere).unwrap_err().to_string();
            assert!(error.contains("token_in_clear") && error.contains(elsewhere), "{error}");
            assert!(config.clone().token_in_clear(true).transport(elsewhere).is_ok());
            assert!(Config::new("").transport(elsewhere).is_ok(), "without a token, any address is allowed");
        }
    }

    #[test]
    fn incomplete_tls_variables_are_an_error() {
        let read = |set: &[&str]| {
            Tls::from_variables(|name| set.iter().find(|suffix| name.ends_with(*suffix)).map(OsString::from))
        };
        assert!(read(&[]).unwrap().is_none());
        let Tls(files) = read(&["CA", "CERT", "KEY", "NAME"]).unwrap().unwrap();
        assert_eq!(files, Tls::by("CA").certificate("CERT", "KEY").server_name("NAME").0);
        for incomplete in [&["CA", "CERT"][..], &["CERT", "KEY"], &["NAME"]] {
            assert_eq!(read(incomplete).unwrap_err().code(), "CONFIG");
        }
    }

    #[test]
    fn the_error_names_the_invalid_address() {
        for invalid in ["not an address", "https://127.0.0.1:1", "/path", "localhost", "[::1]"] {
            let error = Config::new("").transport(invalid).unwrap_err();
            assert!(error.to_string().contains(invalid), "{error}");
        }
    }
}
