//! The choice of a router. The client uses one router until it fails, then switches to the next.

use crate::config::Config;
use crate::error::Error;
use crate::link::Link;
use crate::transport::Transport;
use fulcrum_api::error::AttemptError;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// All configured routers. They are interchangeable because routers keep no state.
#[derive(Debug)]
pub(crate) struct Routers {
    /// One link for each router. The list is not empty.
    links: Vec<Arc<Link>>,
    /// How often the client has switched. It determines the router in use.
    switches: AtomicUsize,
}

/// The router of one attempt. Pass it to [`Routers::switch_from`] if it fails.
#[derive(Clone, Copy)]
pub(crate) struct ChosenRouter {
    index: usize,
    /// The number of switches at the time of the choice.
    switches: usize,
}

impl ChosenRouter {
    /// The router's position in [`Routers::transports`].
    pub(crate) fn index(self) -> usize {
        self.index
    }
}

impl Routers {
    pub(crate) fn new(config: &Config) -> Result<Self, Error> {
        if config.routers().is_empty() {
            let reason = "no router address configured; use Config::new(\"http://host:port\")".into();
            return Err(Error::Config { reason });
        }

        let mut links = Vec::new();
        for address in config.routers() {
            links.push(Link::shared(config.transport(address)?));
        }
        Ok(Self { links, switches: AtomicUsize::new(0) })
    }

    /// Returns the router in use.
    pub(crate) fn choose(&self) -> ChosenRouter {
        let switches = self.switches.load(Ordering::Relaxed);
        ChosenRouter { index: switches % self.links.len(), switches }
    }

    pub(crate) fn link(&self, router: ChosenRouter) -> &Link {
        &self.links[router.index]
    }

    pub(crate) fn transport(&self, router: ChosenRouter) -> Transport {
        self.link(router).transport.clone()
    }

    /// The connections to all routers, in the configured order.
    pub(crate) fn transports(&self) -> impl Iterator<Item = Transport> {
        self.links.iter().map(|link| link.transport.clone())
    }

    /// Switches to the next router, unless another task has already done so.
    pub(crate) fn switch_from(&self, failed: ChosenRouter) {
        let next = failed.switches.wrapping_add(1);
        // The exchange fails if the client has switched since it chose `failed`.
        let _ = self.switches.compare_exchange(failed.switches, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Switches to the next router if this one could not be reached or did not answer.
    pub(crate) fn switch_if_silent(&self, router: ChosenRouter, failure: &AttemptError) {
        if !matches!(failure, AttemptError::Rejected(_)) {
            self.switch_from(router);
        }
    }
}
