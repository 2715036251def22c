//! The guarantees that each state of the model must keep.

use super::state::State;
use fulcrum_types::{Index, LogPosition, Member, NodeId};

impl State {
    pub fn fail(&mut self, what: String) {
        self.broken.get_or_insert(what);
    }

    /// Checks that each epoch has one primary, in one incarnation, and that this primary holds all previously committed
    /// entries.
    pub fn check_primary(&mut self, id: NodeId) {
        let node = self.node(id).clone();
        if !node.leads() {
            return;
        }
        let this = (node.status.epoch, id, node.boots);
        match self.led.iter().find(|(epoch, ..)| *epoch == node.status.epoch) {
            Some(known) if *known == this => {}
            Some(known) => self.fail(format!("{this:?} and {known:?} lead the same epoch")),
            None => {
                self.led.push(this);
                // Check only the newest primary. Delayed votes can elect a primary after a later epoch has committed
                // entries, but that primary cannot commit anything.
                let is_newest = self.led.iter().all(|(epoch, ..)| *epoch <= this.0);
                if is_newest && !node.log().starts_with(&self.committed) {
                    self.fail(format!("{id} leads {} without all committed entries", node.status.epoch));
                }
            }
        }
    }

    /// A committed position never changes.
    pub fn check_commit(&mut self, id: NodeId, through: Index) {
        let log = self.node(id).log();
        let through = through.0 as usize;
        let both = through.min(self.committed.len());
        if log.len() < through || log[..both] != self.committed[..both] {
            let committed = &self.committed;
            self.fail(format!("{id} commits {through} entries of {log:?}, but {committed:?} are committed"));
        } else if through > self.committed.len() {
            self.committed = log[..through].to_vec();
        }
    }

    /// Checks that an acknowledged entry is durable on a majority of the voters. One step can both acknowledge an entry
    /// and change the voters, so a majority of the previous voters (`before`) also suffices.
    pub fn check_acknowledged(&mut self, id: NodeId, through: Index, before: &[Member]) {
        let node = self.node(id);
        let epoch = node.log().get(through.prev().0 as usize).copied().unwrap_or_default();
        let position = LogPosition { epoch, index: through };
        let holds = |m: &&Member| self.node(m.node).disk.data == m.data && self.node(m.node).disk.holds(position);
        let has_majority = |voters: &[Member]| voters.iter().filter(holds).count() * 2 > voters.len();
        if !has_majority(before) && !has_majority(&node.status.configuration.in_sync) {
            self.fail(format!("{id} acknowledges {position}, which no majority has on disk"));
        }
    }

    /// Checks that in `raft` only a replica with all committed entries could win an election, even if all replicas
    /// restarted now.
    pub fn check_future(&mut self) {
        let committed = &self.committed;
        for (at, candidate) in self.nodes.iter().enumerate() {
            let log = candidate.disk.log.iter().map(|e| e.position.epoch);
            let hard = candidate.disk.hard.as_ref();
            let Some(configuration) = hard.map(|h| &h.configuration) else {
                continue;
            };
            if log.take(committed.len()).eq(committed.iter().copied()) {
                continue;
            }
            let would_vote = |m: &&Member| {
                let voter = self.node(m.node);
                let version = voter.disk.hard.as_ref().map(|h| h.configuration.version);
                let is_behind =
                    version > Some(configuration.version) || voter.last_durable() > candidate.last_durable();
                voter.disk.data == m.data && (m.node.0 as usize == at + 1 || !is_behind)
            };
            let me = configuration.in_sync.iter().any(|m| m.node.0 as usize == at + 1);
            if me && configuration.in_sync.iter().filter(would_vote).count() * 2 > configuration.in_sync.len() {
                return self.fail(format!("n{} could win without all of {committed:?}", at + 1));
            }
        }
    }
}
