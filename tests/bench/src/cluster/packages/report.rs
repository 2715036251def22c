//! The report of the scenario `packages`, as text or as JSON.

use crate::cluster::report::with_commas;
use crate::report::{Ratio, median};
use fulcrum_terminal::{Paint, Table};
use serde::Serialize;
use std::fmt::{self, Display, Formatter};

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) results: Vec<CallResult>,
    /// The method, the version of each peer, and everything that was skipped.
    pub(super) notes: Vec<String>,
}

/// The result of one call in one language. Each time is the median of the rounds' mean times.
#[derive(Serialize)]
pub(super) struct CallResult {
    call: &'static str,
    package: &'static str,
    fulcrum_us: f64,
    peer: Option<PeerResult>,
}

#[derive(Serialize)]
struct PeerResult {
    name: &'static str,
    us: f64,
    /// Fulcrum's time divided by the peer's time.
    #[serde(flatten)]
    ratio: Ratio,
}

impl CallResult {
    /// Summarises the times of all rounds. `theirs` is empty if the peer did not run.
    pub(super) fn new(
        call: &'static str,
        package: &'static str,
        own: &[f64],
        peer: &'static str,
        theirs: &[f64],
    ) -> Self {
        let peer = Ratio::of(own, theirs).map(|ratio| PeerResult { name: peer, us: median(theirs.to_vec()), ratio });
        Self { call, package, fulcrum_us: median(own.to_vec()), peer }
    }
}

impl Display for Report {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let own_columns = Table::new(&["call", "package"]).right(&["Fulcrum us"]);
        let mut table = own_columns.left(&["peer"]).right(&["peer us", "Fulcrum / peer", "range"]);
        for result in &self.results {
            let mut cells = vec![result.call.to_owned(), result.package.to_owned(), with_commas(result.fulcrum_us)];
            if let Some(peer) = &result.peer {
                cells.extend([peer.name.to_owned(), with_commas(peer.us)]);
                cells.extend(peer.ratio.cells());
            }
            table.row(cells);
        }
        writeln!(out, "{}", table.render(Paint::plain()))?;
        self.notes.iter().try_for_each(|note| writeln!(out, "{note}"))
    }
}
