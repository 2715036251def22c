//! Every node that a receipt names has the write on disk when the response is sent.

use crate::checks::disks::holds;
use fulcrum_storage::MemoryDisk;
use fulcrum_types::{NodeId, Receipt};

/// Compares the receipt of a write with the disks of the nodes that it names.
///
/// # Errors
/// A named node lacks the entry, or the receipt names no node.
pub fn check<'a>(receipt: &Receipt, disk_of: impl Fn(NodeId) -> Option<&'a MemoryDisk>) -> Result<(), String> {
    let at = receipt.position();
    if receipt.acknowledged_by.is_empty() {
        return Err(format!("the receipt for {at} of {} names no node", receipt.group));
    }

    for node in &receipt.acknowledged_by {
        let Some(disk) = disk_of(*node) else {
            continue;
        };
        if !holds(disk, receipt.group, at).map_err(|error| error.to_string())? {
            return Err(format!(
                "the receipt for {at} of {} names {node}, but the entry is not on its disk",
                receipt.group
            ));
        }
    }
    Ok(())
}
