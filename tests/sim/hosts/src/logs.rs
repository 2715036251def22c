//! Prints the logs of all hosts, with their simulated times.

use crate::{Host, elapsed};
use std::fmt;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

/// Prints until the result is dropped, if `LOG` has a filter such as `info` or `info,fulcrum_router=debug`.
pub(crate) fn print_if_asked() -> Option<DefaultGuard> {
    let filter: Targets = std::env::var("LOG").ok()?.parse().expect("LOG must be a filter, such as `info`");
    let prefix: fn(&mut Writer<'_>) -> fmt::Result =
        |line| write!(line, "{:8.3} {:?}", elapsed().as_secs_f64(), Host::current());
    let lines = tracing_subscriber::fmt::layer().with_timer(prefix).with_target(false).with_ansi(false);
    Some(tracing::subscriber::set_default(tracing_subscriber::registry().with(lines.with_test_writer()).with(filter)))
}
