//! Removes all faults at once: before a run, after the last run, and after Ctrl-C.
//!
//! This module finds faults by observing the cluster, not from a record of injected faults. It can therefore be called
//! at any time and repeatedly. A run must not start while a fault remains, because the run would measure the faults of
//! the previous run.

use super::LOOK_EVERY;
use crate::backend::{Ability, Backend, Condition, Link, Member, Signal};
use anyhow::{Context, Result, bail};
use fulcrum_lab::checked_load::{nanos, now};
use fulcrum_types::NodeId;
use std::time::Duration;

const HEALED_WITHIN: Duration = Duration::from_secs(10);

/// Removes every fault that it finds, and checks that none is left.
///
/// # Errors
/// A fault cannot be removed or is still present. The cluster must not be used any more.
pub async fn all(backend: &mut dyn Backend) -> Result<()> {
    all_within(backend, HEALED_WITHIN).await
}

async fn all_within(backend: &mut dyn Backend, within: Duration) -> Result<()> {
    let found = PresentFaults::look(backend).await?;
    if found.is_nothing() {
        return Ok(());
    }
    found.end(backend).await?;
    let until = now() + nanos(within);
    loop {
        let left = PresentFaults::look(backend).await?;
        if left.is_nothing() {
            return Ok(());
        }
        if now() > until {
            bail!("some faults could not be removed: {}", left.reported().join(", "));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[derive(Default)]
struct PresentFaults {
    partitions: Vec<Link>,
    filled: Vec<NodeId>,
    members: Vec<FaultyMember>,
}

/// A member that is down, is paused or has failpoints.
struct FaultyMember {
    member: Member,
    /// Active failpoints. Always empty for members other than nodes.
    failpoints: String,
    condition: Condition,
}

impl PresentFaults {
    async fn look(backend: &mut dyn Backend) -> Result<Self> {
        let mut found = Self {
            partitions: backend.partitions().await.context("cannot list partitioned links")?,
            filled: backend.filled().await.context("cannot list full disks")?,
            members: Vec::new(),
        };
        for member in backend.members() {
            let condition = backend.condition(member).await?;
            let failpoints = match member {
                Member::Node(node) if backend.abilities().contains(&Ability::Failpoints) => {
                    backend.failpoints(node).await?
                }
                _ => String::new(),
            };
            if condition != Condition::Running || !failpoints.is_empty() {
                found.members.push(FaultyMember { member, failpoints, condition });
            }
        }
        Ok(found)
    }

    fn is_nothing(&self) -> bool {
        self.partitions.is_empty() && self.filled.is_empty() && self.members.is_empty()
    }

    async fn end(&self, backend: &mut dyn Backend) -> Result<()> {
        for link in &self.partitions {
            backend.mend(*link).await.with_context(|| format!("cannot restore {link}"))?;
        }
        for node in &self.filled {
            backend.unfill(*node).await.with_context(|| format!("cannot free disk space of node-{}", node.0))?;
        }
        for FaultyMember { member, failpoints, condition } in &self.members {
            if let (Member::Node(node), false) = (*member, failpoints.is_empty()) {
                backend.set_failpoints(node, "").await?;
            }
            match condition {
                Condition::Stopped => backend.signal(*member, Signal::Continue).await,
                Condition::Gone => backend.start(*member).await,
                Condition::Mixed => {
                    backend.start(*member).await.with_context(|| format!("cannot start {member}"))?;
                    backend.signal(*member, Signal::Continue).await
                }
                Condition::Running => Ok(()),
            }
            .with_context(|| format!("cannot restore {member}"))?;
        }
        Ok(())
    }

    fn reported(&self) -> Vec<String> {
        let partitions = self.partitions.iter().map(|link| format!("{link} is partitioned"));
        let filled = self.filled.iter().map(|node| format!("the disk of node-{} is full", node.0));
        let mut reported: Vec<String> = partitions.chain(filled).collect();
        for one in &self.members {
            let member = one.member;
            if one.condition != Condition::Running {
                reported.push(format!("{member} is {:?}", one.condition));
            }
            let lines = one.failpoints.lines();
            reported.extend(lines.map(|line| format!("{member} has a failpoint: {line}")));
        }
        reported
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::ObservedLink;
    use async_trait::async_trait;
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    /// A fake backend with three members that applies and records all commands.
    #[derive(Default)]
    struct FakeBackend {
        conditions: BTreeMap<Member, Condition>,
        partitioned: BTreeSet<Link>,
        filled: BTreeSet<NodeId>,
        failpoints: BTreeMap<NodeId, String>,
        stubborn: bool,
        done: Vec<String>,
        looks: u32,
    }

    const ONE: NodeId = NodeId(1);
    const LINK: Link = Link { from: Member::Node(ONE), to: Member::Etcd };

    fn hurt() -> FakeBackend {
        FakeBackend {
            conditions: BTreeMap::from([(Member::Node(ONE), Condition::Stopped), (Member::Etcd, Condition::Gone)]),
            partitioned: BTreeSet::from([LINK]),
            filled: BTreeSet::from([ONE]),
            failpoints: BTreeMap::from([(ONE, "set sync stall\n".to_owned())]),
            ..FakeBackend::default()
        }
    }

    #[async_trait]
    impl Backend for FakeBackend {
        fn name(&self) -> String {
            "fake".to_owned()
        }
        fn abilities(&self) -> BTreeSet<Ability> {
            BTreeSet::from([Ability::Failpoints])
        }
        fn members(&self) -> Vec<Member> {
            vec![Member::Etcd, Member::Node(ONE), Member::Router(1)]
        }
        fn routers(&self) -> Vec<String> {
            Vec::new()
        }
        async fn start(&mut self, member: Member) -> Result<()> {
            self.done.push(format!("start {member}"));
            self.conditions.insert(member, Condition::Running);
            Ok(())
        }
        async fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
            self.done.push(format!("{signal:?} {member}"));
            self.conditions.insert(member, Condition::Running);
            Ok(())
        }
        async fn condition(&mut self, member: Member) -> Result<Condition> {
            Ok(self.conditions.get(&member).copied().unwrap_or(Condition::Running))
        }
        async fn ready(&mut self, _: Member) -> Result<(), String> {
            Ok(())
        }
        async fn partition(&mut self, _: Link) -> Result<()> {
            bail!("unexpected partition")
        }
        async fn mend(&mut self, link: Link) -> Result<()> {
            self.done.push(format!("mend {link}"));
            if !self.stubborn {
                self.partitioned.remove(&link);
            }
            Ok(())
        }
        async fn delay(&mut self, _: Link, _: Duration) -> Result<()> {
            bail!("unexpected delay")
        }
        async fn passage(&mut self, _: Link) -> Result<ObservedLink> {
            Ok(ObservedLink::Open)
        }
        async fn transit(&mut self, _: Link) -> Result<Duration> {
            Ok(Duration::ZERO)
        }
        async fn wipe(&mut self, _: NodeId) -> Result<()> {
            bail!("unexpected wipe")
        }
        async fn fill(&mut self, _: NodeId) -> Result<()> {
            bail!("unexpected fill")
        }
        async fn takes_data(&mut self, node: NodeId) -> Result<bool> {
            Ok(!self.filled.contains(&node))
        }
        async fn unfill(&mut self, node: NodeId) -> Result<()> {
            self.done.push(format!("unfill node-{}", node.0));
            self.filled.remove(&node);
            Ok(())
        }
        async fn set_failpoints(&mut self, node: NodeId, lines: &str) -> Result<()> {
            self.done.push(format!("failpoints of node-{}: '{lines}'", node.0));
            self.failpoints.insert(node, lines.to_owned());
            Ok(())
        }
        async fn failpoints(&mut self, node: NodeId) -> Result<String> {
            Ok(self.failpoints.get(&node).cloned().unwrap_or_default())
        }
        async fn partitions(&mut self) -> Result<Vec<Link>> {
            self.looks += 1;
            Ok(self.partitioned.iter().copied().collect())
        }
        async fn filled(&mut self) -> Result<Vec<NodeId>> {
            Ok(self.filled.iter().copied().collect())
        }
        async fn keep_logs(&mut self, _: &Path) -> Result<()> {
            Ok(())
        }
        async fn end(&mut self) -> Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn healing_removes_every_fault_and_can_be_repeated() {
        let mut cluster = hurt();
        assert_eq!(PresentFaults::look(&mut cluster).await.unwrap().reported().len(), 5);
        all(&mut cluster).await.unwrap();
        assert_eq!(
            std::mem::take(&mut cluster.done),
            ["mend node-1 -> etcd", "unfill node-1", "start etcd", "failpoints of node-1: ''", "Continue node-1"]
        );
        let before = cluster.looks;
        all(&mut cluster).await.unwrap();
        assert!(cluster.done.is_empty(), "{:?}", cluster.done);
        assert_eq!(cluster.looks, before + 1, "a healthy cluster is checked once");
    }

    #[tokio::test]
    async fn a_member_with_mixed_states_is_started_and_resumed() {
        let conditions = BTreeMap::from([(Member::Node(ONE), Condition::Mixed)]);
        let mut cluster = FakeBackend { conditions, ..FakeBackend::default() };
        all(&mut cluster).await.unwrap();
        assert_eq!(cluster.done, ["start node-1", "Continue node-1"]);
    }

    #[tokio::test]
    async fn a_fault_that_cannot_be_removed_is_an_error() {
        let mut cluster = FakeBackend { stubborn: true, ..hurt() };
        let error = all_within(&mut cluster, Duration::ZERO).await.unwrap_err();
        assert_eq!(error.to_string(), "some faults could not be removed: node-1 -> etcd is partitioned");
    }
}
