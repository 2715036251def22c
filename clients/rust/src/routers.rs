//! Connections to routers. The client uses one router until it fails, then switches to the next.

use crate::config::Config;
use crate::error::Error;
use crate::link::Link;
use crate::rpc::{self, Unary};
use crate::transport::Transport;
use fulcrum_api::routing::AttemptError;
use fulcrum_api::wire::trace::into_metadata;
use fulcrum_types::TraceContext;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tonic::Request;

/// All configured routers. They are interchangeable because routers keep no state.
#[derive(Debug)]
pub(crate) struct Routers {
    routers: Vec<Router>,
    current: AtomicUsize,
}

#[derive(Debug)]
struct Router {
    address: String,
    link: Arc<Link>,
}

/// The router in use. Pass it to [`Routers::failed`] if it fails.
pub(crate) struct ChosenRouter {
    pub(crate) link: Arc<Link>,
    at: usize,
}

impl Routers {
    pub(crate) fn new(config: &Config) -> Result<Self, Error> {
        let router =
            |address: &String| Ok(Router { address: address.clone(), link: Link::shared(config.transport(address)?) });
        Ok(Self {
            routers: config.routers().iter().map(router).collect::<Result<_, Error>>()?,
            current: AtomicUsize::new(0),
        })
    }

    pub(crate) fn choose(&self) -> ChosenRouter {
        let at = self.current.load(Ordering::Relaxed);
        let router = &self.routers[at % self.routers.len()];
        ChosenRouter { link: router.link.clone(), at }
    }

    /// Switches to the next router, unless another task has already done so.
    pub(crate) fn failed(&self, chosen: &ChosenRouter) {
        let next = chosen.at.wrapping_add(1);
        let _ = self.current.compare_exchange(chosen.at, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    pub(crate) fn addresses(&self) -> String {
        let addresses: Vec<&str> = self.routers.iter().map(|router| router.address.as_str()).collect();
        addresses.join(", ")
    }
}

/// Sends a request once. `left` is both the deadline that the server receives and the time that the client waits.
pub(crate) async fn attempt<Q: Unary>(
    transport: Transport,
    message: Q,
    left: Duration,
    trace: Option<TraceContext>,
) -> Result<Q::Answer, AttemptError> {
    let mut request = Request::new(message);
    into_metadata(trace, request.metadata_mut());
    request.set_timeout(in_whole_ms(left));
    match tokio::time::timeout(left, Q::call(transport, request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(rpc::failure(&status)),
        Err(_) => Err(AttemptError::Lost("no response before the timeout".into())),
    }
}

/// Rounds a timeout up to whole milliseconds. The first attempts of different requests then have identical timeout
/// headers, which HTTP/2 header compression encodes as one byte.
fn in_whole_ms(left: Duration) -> Duration {
    Duration::from_millis(u64::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u64::MAX))
}
