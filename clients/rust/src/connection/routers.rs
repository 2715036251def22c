//! The choice of a router. The client uses one router until it fails, then switches to the next.
//!
//! A router that still answers can be cut off from the shard-nodes, or reach only a minority of them. Its errors then
//! resemble those of an unavailable group, so these errors cause a switch too.
//!
//! An address can belong to a balancer. The client therefore abandons the connection to a router that it leaves.

use crate::connection::config::Config;
use crate::connection::link::Link;
use crate::connection::transport::Transport;
use crate::timers::{AVOID_TIME, CONNECTION_AGE_MIN, TIMEOUT_MARGIN, TRIAL_TIME, UNAVAILABLE_AGE_MIN};
use crate::values::error::Error;
use fulcrum_types::{AttemptError, RequestError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::Instant;

/// All configured routers. They are interchangeable because routers keep no state.
#[derive(Debug)]
pub(crate) struct Routers {
    /// One link for each router. The list is not empty.
    links: Vec<Arc<Link>>,
    /// How often the client has switched. It determines the router in use.
    switches: AtomicUsize,
    history: Mutex<SwitchHistory>,
}

#[derive(Debug)]
struct SwitchHistory {
    switched_at: Option<Instant>,
    /// When each router has last failed.
    failed_at: Vec<Option<Instant>>,
}

impl SwitchHistory {
    fn has_failed_recently(&self, index: usize) -> bool {
        self.failed_at[index].is_some_and(|failed_at| failed_at.elapsed() < AVOID_TIME)
    }
}

/// The router of one attempt. Pass it to [`Routers::observe_failure`] if it fails.
#[derive(Clone, Copy, PartialEq, Eq)]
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
        let history = SwitchHistory { switched_at: None, failed_at: vec![None; links.len()] };
        Ok(Self { links, switches: AtomicUsize::new(0), history: Mutex::new(history) })
    }

    pub(crate) fn count(&self) -> usize {
        self.links.len()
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

    /// The link to the router that the client prefers.
    pub(crate) fn first(&self) -> &Link {
        &self.links[0]
    }

    pub(crate) fn return_to_first(&self) {
        let mut history = self.history.lock();
        history.failed_at[0] = None;
        let from = self.choose();
        self.advance(&mut history, from, self.count() - from.index);
    }

    /// Switches to the next router, unless another task has already done so.
    fn switch_from(&self, failed: ChosenRouter, has_responded: bool) {
        let mut history = self.history.lock();
        let is_next_suspected = history.has_failed_recently((failed.index + 1) % self.count());
        history.failed_at[failed.index] = Some(Instant::now());

        // While all routers are cut off, each further switch would open a connection.
        let is_hasty = history.switched_at.is_some_and(|switched_at| switched_at.elapsed() < CONNECTION_AGE_MIN);
        if self.choose() != failed || (has_responded && is_next_suspected && is_hasty) {
            return;
        }
        self.link(failed).transport.abandon_older_than(CONNECTION_AGE_MIN);
        self.advance(&mut history, failed, 1);
    }

    /// Switches routers if this one may have caused the failure of an attempt with the deadline `until`.
    pub(crate) fn observe_failure(&self, router: ChosenRouter, failure: &AttemptError, until: Instant) {
        // A timeout soon after a switch says nothing about the new router.
        let is_timeout = Instant::now() + TIMEOUT_MARGIN >= until;
        let had_time = self.history.lock().switched_at.is_none_or(|switched_at| until >= switched_at + TRIAL_TIME);
        if is_timeout && !had_time {
            return;
        }

        if is_router_failure(failure) {
            self.switch_from(router, matches!(failure, AttemptError::Rejected(_)));
        } else if *failure == AttemptError::Rejected(RequestError::Reconnect) {
            self.link(router).transport.abandon_older_than(CONNECTION_AGE_MIN);
        } else if is_group_unavailable(failure) {
            self.switch_to_healthy(router);
        }
    }

    /// Switches to the next router that has not failed recently. Without one, lets a balancer choose again.
    fn switch_to_healthy(&self, from: ChosenRouter) {
        let mut history = self.history.lock();
        for steps in 1..self.count() {
            if !history.has_failed_recently((from.index + steps) % self.count()) {
                return self.advance(&mut history, from, steps);
            }
        }
        self.link(from).transport.abandon_older_than(UNAVAILABLE_AGE_MIN);
    }

    /// Moves `steps` routers ahead in the list, unless another task has switched since `from` was chosen.
    fn advance(&self, history: &mut SwitchHistory, from: ChosenRouter, steps: usize) {
        if self.choose() == from {
            self.switches.fetch_add(steps, Ordering::Relaxed);
            history.switched_at = Some(Instant::now());
        }
    }
}

/// Whether another router may be able to serve a request that has failed in this way.
pub(crate) fn may_be_router_fault(failure: &AttemptError) -> bool {
    is_router_failure(failure) || is_group_unavailable(failure)
}

/// Whether the router is silent, is stopping, or gets no response from the nodes.
fn is_router_failure(failure: &AttemptError) -> bool {
    let AttemptError::Rejected(error) = failure else { return true };
    matches!(error, RequestError::Unknown { .. } | RequestError::Unreachable { .. } | RequestError::Stopped { .. })
}

/// Whether the group is unavailable, at least on this router's side of a partition.
fn is_group_unavailable(failure: &AttemptError) -> bool {
    let AttemptError::Rejected(error) = failure else { return false };
    matches!(
        error,
        RequestError::DeadlineExceeded
            | RequestError::WrongGroup { .. }
            | RequestError::NotPrimary { .. }
            | RequestError::CannotServe { .. }
            | RequestError::NotReady
            | RequestError::Fenced
            | RequestError::NotEnoughReplicas { .. }
            | RequestError::NoMajority { .. }
            | RequestError::AwaitsNodes { .. }
            | RequestError::NoQuorum { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn only_a_router_that_had_time_and_may_be_at_fault_is_left() {
        let routers = Routers::new(&Config::new("127.0.0.1:1").or("127.0.0.1:2")).unwrap();
        let router_after = |error, until| {
            routers.observe_failure(routers.choose(), &AttemptError::Rejected(error), until);
            routers.choose().index()
        };
        let soon = Instant::now() + Duration::from_millis(50);
        let late = soon + Duration::from_secs(60);

        assert_eq!(router_after(RequestError::Overloaded, late), 0);
        assert_eq!(router_after(RequestError::DeadlineExceeded, soon), 1);
        assert_eq!(router_after(RequestError::DeadlineExceeded, soon), 1);
        assert_eq!(router_after(RequestError::Stopped { reason: "r".into() }, late), 0);
        assert_eq!(router_after(RequestError::NotReady, late), 0, "the other router has just failed");
    }
}
