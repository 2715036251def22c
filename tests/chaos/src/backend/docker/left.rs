//! Removes the Docker resources that killed invocations of the chaos tool left behind. Finds them by their label.
//!
//! Blocked links, pauses and full disks exist only in a cluster's containers and volumes. Removing the containers and
//! volumes therefore removes the faults too. A cluster is skipped if its directory is locked, because a running
//! invocation still uses the cluster.

use super::super::process::folder;
use super::composition::LABEL;
use super::engine::Engine;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use std::path::Path;

/// Removes all clusters that earlier invocations of this tool left behind.
///
/// # Errors
/// A removal fails, or a resource still exists afterwards. A new cluster must not start while resources of an old one
/// remain.
pub async fn sweep(engine: &Engine) -> Result<()> {
    for owner in owners(engine).await? {
        if folder::is_alive(Path::new(&owner)) {
            continue;
        }
        remove(engine, &owner)
            .await
            .with_context(|| format!("cannot remove the remains of an earlier command ({LABEL}={owner})"))?;
    }
    Ok(())
}

async fn owners(engine: &Engine) -> Result<BTreeSet<String>> {
    let by_label = format!("label={LABEL}");
    let shown = format!("{{{{.Label \"{LABEL}\"}}}}");
    let mut owners = BTreeSet::new();
    for kind in [&["ps", "--all"][..], &["volume", "ls"], &["network", "ls"]] {
        let words = [kind, &["--filter", &by_label, "--format", &shown]].concat();
        owners.extend(engine.lines(&words).await?);
    }
    Ok(owners)
}

async fn remove(engine: &Engine, owner: &str) -> Result<()> {
    let by_label = format!("label={LABEL}={owner}");
    for (list, remove) in [
        (&["ps", "--all"][..], &["rm", "--force"][..]),
        (&["volume", "ls"], &["volume", "rm"]),
        (&["network", "ls"], &["network", "rm"]),
    ] {
        let all = [list, &["--quiet", "--filter", &by_label]].concat();
        let found = engine.lines(&all).await?;
        if found.is_empty() {
            continue;
        }
        let ids: Vec<&str> = found.iter().map(String::as_str).collect();
        engine.docker(&[remove, &ids].concat()).await?;
        let left = engine.lines(&all).await?;
        if !left.is_empty() {
            bail!("not removed: {}", left.join(" "));
        }
    }
    Ok(())
}
