//! The declarations of metrics. They list themselves, because a registry omits each metric that has no series yet.

use super::LATENCY_BUCKETS;
use prometheus::HistogramOpts;

/// The constant description of a metric. [`metric!`](crate::metric) creates it.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// The whole name.
    pub name: &'static str,
    /// The name of one of the [`kinds`](super::kinds).
    pub kind: &'static str,
    /// The names of the labels.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

inventory::collect!(Declaration);

impl Declaration {
    /// Returns the declarations of all crates in this program, in no order.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        inventory::iter::<Self>.into_iter()
    }

    /// Returns the options for the registration, with the buckets for latencies.
    #[must_use]
    pub fn options(&self) -> HistogramOpts {
        HistogramOpts::new(self.name, self.help).buckets(LATENCY_BUCKETS.to_vec())
    }
}

/// Returns the [`Declaration`] of a single metric, and adds it to [`Declaration::all`].
#[macro_export]
macro_rules! metric {
    ($name:expr, $kind:ident $([$($label:ident),+])?, $help:literal) => {{
        const DECLARED: $crate::metrics::Declaration = $crate::metrics::Declaration {
            name: $name,
            kind: stringify!($kind),
            labels: &[$($(stringify!($label)),+)?],
            help: $help,
        };
        $crate::metrics::submit!(DECLARED);
        DECLARED
    }};
}
