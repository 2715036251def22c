//! The routers of the zones, and the Kubernetes Service in front of them.

use super::{MEMORY, Part, Zone, ms, name_of};
use fulcrum_api::task;
use fulcrum_metadata::ClusterStore;
use fulcrum_os::SystemClock;
use fulcrum_router::{Router, RouterConfig};
use fulcrum_sim_hosts::{Host, http, set_endpoints};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{interval, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The address that sends each new connection to a ready router.
pub const SERVICE: SocketAddr = at_port(7400);
/// The period and the timeout of the chart's readiness probe.
const PROBE_PERIOD: Duration = ms(2_000);
/// The chart's `failureThreshold`.
const FAILED_PROBES_MAX: u32 = 2;

pub(super) const fn at_port(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

/// The address of a zone's router. A restart keeps it.
pub fn address_of(zone: Zone) -> SocketAddr {
    at_port(7401 + zone as u16)
}

fn metrics_address_of(zone: Zone) -> SocketAddr {
    at_port(7501 + zone as u16)
}

/// A router. It shuts down gracefully when this is dropped.
pub struct RouterProcess {
    _stop: DropGuard,
}

impl RouterProcess {
    /// Starts the router of a zone.
    pub fn start(zone: Zone, store: ClusterStore, max_connection_age: Duration) -> Self {
        let config = RouterConfig {
            zone: Some(name_of(zone)),
            listen: address_of(zone),
            metrics_listen: Some(metrics_address_of(zone)),
            memory: MEMORY,
            max_connection_age,
            ..RouterConfig::default()
        };
        Self::start_on(Part::Router(zone).host(), config, store)
    }

    /// Starts a router, and repeats a failed start, as a supervisor does.
    pub fn start_on(host: Host, config: RouterConfig, store: ClusterStore) -> Self {
        let stop = CancellationToken::new();
        let stopped = stop.clone();

        host.spawn(async move {
            while !stopped.is_cancelled() {
                if let Ok(router) = Router::start(config.clone(), store.clone(), Arc::new(SystemClock)).await {
                    stopped.cancelled().await;
                    router.shutdown().await;
                }
                sleep(ms(500)).await;
            }
        });
        Self { _stop: stop.drop_guard() }
    }
}

pub async fn is_ready(zone: Zone) -> bool {
    timeout(PROBE_PERIOD, http::is_ready(metrics_address_of(zone))).await.unwrap_or(false)
}

/// Keeps the endpoints of [`SERVICE`] current. Like a kubelet, the probes need no working link.
pub fn start_service(zones: &[Zone]) {
    let mut failures = BTreeMap::from_iter(zones.iter().map(|zone| (*zone, 0)));
    task::spawn(async move {
        let mut periods = interval(PROBE_PERIOD);
        loop {
            let ready = failures.iter().filter(|(_, count)| **count < FAILED_PROBES_MAX);
            set_endpoints(SERVICE, ready.map(|(zone, _)| address_of(*zone)).collect());

            periods.tick().await;
            let probes = task::join_all(failures.keys().copied().map(is_ready)).await;
            for (count, is_ready) in failures.values_mut().zip(probes) {
                *count = if is_ready { 0 } else { *count + 1 };
            }
        }
    });
}
