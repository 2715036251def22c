//! Passes over the tombstones of a running range delete, so that the next scan need not.
//!
//! The first scan over tombstones reads each of them. The replica then remembers them as a gap, which later scans skip.
//! After a million deletes, that first scan would take seconds. The range delete therefore scans its range again from
//! time to time, while the new tombstones are still in memory. It ignores the results.

use crate::kv::scan::Scan;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A pass is due after this many pages.
pub(super) const PAGES_PER_PASS: u64 = 8;

/// Reads the first page of `scan` whenever a pass is `due`. Each pass skips the gaps of the earlier ones.
pub(super) async fn pass_when_due(mut scan: Option<Scan>, due: &Notify, page_time: Duration) -> Infallible {
    loop {
        due.notified().await;
        let Some(scan) = &mut scan else { continue };
        scan.restart(None);
        drop(scan.next_page(Instant::now() + page_time, None).await);
    }
}
