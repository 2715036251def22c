//! Replaces all pods of a component one after another, with `helm upgrade`. Kubernetes decides when to replace the next
//! one.
//!
//! The result is verified: every pod must be a new one and ready. No old pod may be left, not even a terminating one.

use super::super::Member;
use super::command::{Release, output_within};
use super::pods::{self, Pods, uids};
use super::{LOOK_EVERY, nanos, now};
use anyhow::{Result, bail};
use std::collections::BTreeSet;
use std::time::Duration;

/// Time limit for the whole replacement. A node becomes ready only after it has caught up in all its groups.
const DONE_WITHIN: Duration = Duration::from_secs(300);
/// The chart, relative to the root of the repository.
const CHART: &str = "deploy/helm/fulcrum";

/// Replaces all pods of the component to which a member belongs, and waits for the result.
pub(super) async fn run(release: &Release, like: Member) -> Result<()> {
    let (values, component) = match like {
        Member::Node(_) => ("shardNode", "shard-node"),
        Member::Router(_) => ("router", "router"),
        Member::Etcd => bail!("cannot replace etcd: an upgrade does not restart it"),
    };
    let selector = format!("app.kubernetes.io/instance={},app.kubernetes.io/component={component}", release.name);
    let before = uids(release, &selector).await?;
    if before.is_empty() {
        bail!("the release {} has no {component}", release.name);
    }
    let change = format!("--set-string={values}.podAnnotations.upgrade={}", now());
    let upgrade = ["upgrade", &release.name, CHART, "--namespace", &release.namespace, "--reuse-values", &change];
    output_within(DONE_WITHIN, "helm", &upgrade).await?;
    let until = now() + nanos(DONE_WITHIN);
    loop {
        let pods = pods::list(release).await?;
        let there = uids(release, &selector).await?;
        if there.len() == before.len() && there.is_disjoint(&before) && all_ready(&pods, &there) {
            return Ok(());
        }
        if now() > until {
            let left = there.intersection(&before).count();
            bail!(
                "the pods of {component} are not replaced after {} s: {left} of {} old pods are left, or new pods are not ready",
                DONE_WITHIN.as_secs(),
                before.len()
            );
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn all_ready(pods: &Pods, uids: &BTreeSet<String>) -> bool {
    let ready = pods.values().flatten().filter(|pod| pod.ready && !pod.leaves);
    let ready: BTreeSet<&str> = ready.map(|pod| pod.uid.as_str()).collect();
    uids.iter().all(|uid| ready.contains(uid.as_str()))
}
