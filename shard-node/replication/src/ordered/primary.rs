//! The primary. It orders, commits and acknowledges entries.

use super::core::OrderedReplica;
use super::hand_over::HandOver;
use super::pace::Pace;
use super::progress::{Flow, PeerProgress};
use super::reads::WaitingRead;
use super::voting::to_sync::ChangeToSync;
use crate::contract::{Effect, PeerStatus, Proposal, ProposalError, ReadError};
use fulcrum_types::{Entry, Index, LogPosition, Mono, NodeId, Now, Payload, ReplicatedTime};
use std::collections::{BTreeMap, VecDeque};

/// The primary rejects large commands while so many bytes wait for slow replicas. The entries stay in memory even after
/// the deadlines of their requests.
const UNACKNOWLEDGED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// `waiting_max` already limits the memory of smaller commands.
const LARGE_COMMAND_BYTES: usize = 4 * 1024;

/// Which proposals the primary accepts now.
struct Admission {
    room: usize,
    /// The error to return when `room` is 0.
    full: ProposalError,
    /// Set if the in-sync set is smaller than `min_in_sync`. This error rejects all proposals except those that resolve
    /// in-doubt transactions.
    short: Option<ProposalError>,
}

impl Admission {
    fn take_one(&mut self, ends_doubt: bool) -> Result<(), ProposalError> {
        if self.room == 0 {
            return Err(self.full.clone());
        }
        if let Some(short) = self.short.as_ref().filter(|_| !ends_doubt) {
            return Err(short.clone());
        }
        self.room -= 1;
        Ok(())
    }
}

/// State of the primary role. It exists only while this replica leads.
#[derive(Clone, Debug)]
pub(super) struct Primary {
    pub(super) peers: BTreeMap<NodeId, PeerProgress>,
    /// Index of this epoch's no-op. Once it is committed, all inherited entries are committed as well (rule
    /// "new epoch").
    pub(super) noop: Index,
    pub(super) since: Mono,
    pub(super) ready: bool,
    /// Highest index up to which all proposals are answered, including those answered UNKNOWN.
    pub(super) acknowledged: Index,
    /// Indexes after `acknowledged` of proposals that resolve in-doubt transactions. The primary answers them as soon
    /// as they are committed (rule "minimum in sync").
    pub(super) ends_doubt: VecDeque<Index>,
    /// Index of the last proposal that was answered out of order, by `AcknowledgeAlone`.
    pub(super) answered_alone: Index,
    /// When the primary began to withhold responses to committed proposals, because it lacks `min_in_sync` members or,
    /// in `async`, a lease.
    pub(super) withheld: Option<Mono>,
    pub(super) next_heartbeat: Mono,
    /// Last time that the primary [had contact](OrderedReplica::has_contact). A new primary initializes this to a
    /// future time, because it may have to remove silent members first.
    pub(super) last_contact: Mono,
    /// When the primary last released the backups from their promises not to take over, on its own clock. Only
    /// heartbeats sent after this time count towards a lease.
    pub(super) released: Option<Mono>,
    /// Whether the newest heartbeats asked the backups to promise not to take over.
    asking: bool,
    /// The newest confirming round. `round_open` is set while it is in flight.
    pub(super) round: u64,
    pub(super) round_open: bool,
    pub(super) reads: VecDeque<WaitingRead>,
    pub(super) hand_over: Option<HandOver>,
    /// How fast the primary's own disk is.
    pub(super) pace: Pace,
    /// Number of hand-overs that this primary began because its disk is slow. None of them has succeeded so far,
    /// because a successful hand-over ends the primary role.
    pub(super) slow_hand_overs: u32,
    /// An index that must be replicated before the primary proceeds. In `raft` and `paxos`, it is the no-op after the
    /// last change of the voters, and the next change waits until it is committed. In `async`, it is the last index
    /// that every member must hold (rule "protected entries").
    pub(super) barrier: Index,
    /// Whether this primary has raised `barrier` to protect entries in `async`.
    pub(super) has_protected: bool,
    pub(super) to_sync: ChangeToSync,
}

impl Primary {
    /// Removes and returns the committed proposals that resolve in-doubt transactions.
    fn take_resolutions(&mut self, commit: Index) -> Vec<Index> {
        let committed = self.ends_doubt.partition_point(|index| *index <= commit);
        self.ends_doubt.drain(..committed).collect()
    }

    /// Gives up the lease and releases the backups' promises not to take over. Only promises for later heartbeats count
    /// towards a new lease.
    pub(super) fn release_promises(&mut self, now: Mono) {
        self.released = Some(now);
        self.asking = false;
        self.peers.values_mut().for_each(PeerProgress::forget_promise);
    }

    /// Makes heartbeats ask the backups again to promise not to take over. The primary keeps asking for at least
    /// `retry_after`, even if not all members answer.
    pub(super) fn ask_again(&mut self, now: Mono) {
        self.last_contact = self.last_contact.max(now);
        self.asking = true;
        self.next_heartbeat = now;
    }
}

impl OrderedReplica {
    /// Starts to lead the current epoch. The configuration must name this replica, and this incarnation must have
    /// recorded the epoch as led.
    pub(super) fn lead(&mut self, now: Now, effects: &mut Vec<Effect>) {
        assert!(self.is_member(), "a replica outside the in-sync set must not lead");
        self.backup.staleness = super::staleness::Staleness::default();
        self.backup.incoming = None;
        self.confirm_log(effects);
        let noop = self.log.last().index.next();
        let peers = self.peers().map(|node| (node, PeerProgress::new(node, noop, now.mono))).collect();
        self.primary = Some(Primary {
            peers,
            noop,
            since: now.mono,
            ready: false,
            acknowledged: noop,
            ends_doubt: VecDeque::new(),
            answered_alone: Index::ZERO,
            withheld: None,
            next_heartbeat: now.mono + self.options.heartbeat,
            last_contact: now.mono + self.options.silent_after,
            released: None,
            asking: true,
            round: 0,
            round_open: false,
            reads: VecDeque::new(),
            hand_over: None,
            pace: Pace::default(),
            slow_hand_overs: 0,
            barrier: noop,
            has_protected: false,
            to_sync: ChangeToSync::default(),
        });
        self.tend_time(now);
        let entry = self.next_entry(now, Payload::Noop);
        self.append(vec![entry], effects);
        self.send_heartbeats(now, effects);
        self.advance(now, effects);
    }

    pub(super) fn next_entry(&self, now: Now, payload: Payload) -> Entry {
        Entry {
            position: LogPosition { epoch: self.hard.epoch, index: self.log.last().index.next() },
            time: self.time_of_entry(now),
            payload,
        }
    }

    /// Stops leading, because a newer epoch has begun. Answers UNKNOWN to all proposals that were not acknowledged.
    pub(super) fn step_down(&mut self, reason: &'static str, effects: &mut Vec<Effect>) {
        let Some(primary) = self.primary.take() else { return };
        let answered = primary.acknowledged.max(primary.answered_alone);
        self.hard.acknowledged = Some((self.hard.epoch, answered));
        let last = self.log.last().index;
        if last > primary.acknowledged {
            effects.push(Effect::Abandon { through: last, reason });
        }
        for read in &primary.reads {
            effects.push(read.refused(ReadError::NotPrimary));
        }
        for peer in primary.peers.into_values() {
            if let Flow::Snapshot(outgoing) = peer.flow {
                self.keep_transfer(*outgoing, effects);
            }
        }
    }

    pub(super) fn on_propose(&mut self, now: Now, commands: Vec<Proposal>, effects: &mut Vec<Effect>) {
        let mut admitted = self.admission(now);
        let mut backlog = None;
        let mut entries = Vec::with_capacity(commands.len());
        for Proposal { id, command, ends_doubt, transactional, protected } in commands {
            let is_full = command.len() >= LARGE_COMMAND_BYTES && !ends_doubt && {
                let backlog = backlog.get_or_insert_with(|| self.unacknowledged_bytes());
                *backlog += command.len();
                *backlog > UNACKNOWLEDGED_BYTES_MAX + command.len()
            };
            let room = admitted.take_one(ends_doubt).and(if is_full { Err(ProposalError::Overloaded) } else { Ok(()) });
            if let Err(reason) = room {
                effects.push(Effect::ProposalRejected { id, reason });
                continue;
            }
            let entry = self.next_entry(now, Payload::Command(command));
            effects.push(Effect::Proposed { id, position: entry.position });
            if let Some(primary) = self.primary.as_mut().filter(|_| ends_doubt) {
                primary.ends_doubt.push_back(entry.position.index);
            }
            self.log.append(entry.clone());
            entries.push(entry);
            let protected = protected || (transactional && self.hard.configuration.mode_change.is_some());
            if protected && self.is_async() {
                self.protect_log();
            }
        }
        if entries.is_empty() {
            return;
        }
        let id = self.write(crate::contract::LogChange::Append(entries), effects);
        self.disk.appended(id, self.log.last().index);
        if let Some(primary) = &mut self.primary {
            primary.pace.sent(self.log.last().index, now.mono);
        }
        self.replicate(now, effects);
    }

    /// Appends a no-op if the group's replicated time has reached `due` and no other entry will advance the state
    /// machine's time.
    ///
    /// The primary needs a lease for this no-op even in `sync`, because a primary without a lease may have been
    /// deposed. No client waits for the no-op, so loss certificates do not count it.
    pub(super) fn on_expiry_tick(&mut self, now: Now, due: ReplicatedTime, effects: &mut Vec<Effect>) {
        let on_its_way = self.applied < self.log.last().index;
        if on_its_way || self.lease_until(now.mono).is_none() || self.admission(now).take_one(false).is_err() {
            return;
        }
        let entry = self.next_entry(now, Payload::Noop);
        if entry.time >= due {
            self.append(vec![entry], effects);
            self.replicate(now, effects);
        }
    }

    fn unacknowledged_bytes(&self) -> usize {
        let acknowledged = self.primary.as_ref().map_or(self.commit, |primary| primary.acknowledged);
        self.log.bytes_after(acknowledged)
    }

    /// How many proposals the primary accepts now, and the error with which it rejects the rest (rule
    /// "minimum in sync").
    fn admission(&self, now: Now) -> Admission {
        let none = |reason| Admission { room: 0, full: reason, short: None };
        let Some(primary) = &self.primary else {
            return none(ProposalError::NotPrimary);
        };
        if !primary.ready || !self.time.is_anchored() {
            return none(ProposalError::NotReady);
        }
        if primary.hand_over.is_some() || (self.is_async() && !self.may_acknowledge_async(now.mono)) {
            return none(ProposalError::Fenced);
        }
        let (have, need) = (self.hard.configuration.in_sync.len(), self.options.min_in_sync);
        let short = have < need;
        let waiting = self.log.last().index.0.saturating_sub(primary.acknowledged.0);
        let waiting = usize::try_from(waiting).unwrap_or(usize::MAX);
        Admission {
            room: self.options.waiting_max.saturating_sub(waiting),
            full: ProposalError::Overloaded,
            short: short.then_some(ProposalError::NotEnoughReplicas { have, need }),
        }
    }

    fn may_acknowledge_async(&self, now: Mono) -> bool {
        self.lease_until(now).is_some()
    }

    /// Updates commit index, answers, membership, replication and reads. Called after every event that can affect them.
    pub(super) fn advance(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if !self.time.is_anchored() {
            self.tend_time(now);
        }
        let reach = self.committable(now.mono);
        self.raise_commit(now, reach, effects);
        if let Some(primary) = &mut self.primary
            && !primary.ready
            && self.commit >= primary.noop
        {
            primary.ready = true;
            self.hard.commit = self.commit;
        }
        self.answer_proposals(now, effects);
        self.tend_membership(now, effects);
        self.tend_hand_over(now, effects);
        self.tend_snapshots(now, effects);
        self.replicate(now, effects);
        self.tend_reads(now, effects);
    }

    /// Highest index that can be committed. In `async`, an entry must be durable on the primary. In the other modes, it
    /// must be durable on a quorum, as defined by [`reached`](Self::reached).
    fn committable(&self, now: Mono) -> Index {
        let own = self.disk.persisted();
        let Some(primary) = &self.primary else {
            return self.commit;
        };
        if self.is_async() && !self.must_wait_for_members(now) {
            return own;
        }
        let reach = self.reached(own, Index::ZERO, |peer| peer.persisted);
        if self.is_voting() {
            // An entry of an earlier epoch can be lost even if a majority holds it (Raft, section 5.4.2). Such entries
            // are committed only together with an entry of this epoch. The primary's own disk must also hold the
            // entries, because the primary serves reads and lists itself in receipts.
            let reach = reach.min(own);
            let covers_noop = reach >= primary.noop;
            return if covers_noop { reach } else { self.commit };
        }
        let awaited = primary.peers.values().filter(|p| p.is_awaited(now, &self.options));
        awaited.fold(reach, |reach, peer| reach.min(peer.persisted))
    }

    /// Answers committed proposals. The primary withholds the answers while it has fewer than `min_in_sync` members or,
    /// in `async`, no valid lease. After `acknowledge_within`, it answers UNKNOWN.
    fn answer_proposals(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let need = self.options.min_in_sync;
        let listed = self.hard.configuration.in_sync.len() >= need;
        let leased = !self.is_async() || self.may_acknowledge_async(now.mono);
        let recheck_before = self.lease_until(now.mono).filter(|_| self.is_async());
        let waits = !self.is_async() || self.must_wait_for_members(now.mono);
        let (commit, own, is_async) = (self.commit, self.me.node, self.is_async());
        let Some(primary) = &mut self.primary else { return };
        if !primary.ready || primary.acknowledged >= commit {
            primary.withheld = None;
            return;
        }
        let others = primary.peers.values().filter(|p| p.persisted >= commit).map(|p| p.node);
        let by: Vec<NodeId> = std::iter::once(own).chain(others).collect();
        // Count only the replicas that have acknowledged the entries as durable, because the response lists these
        // replicas. A restarted member therefore counts towards `min_in_sync` only after it has acknowledged its
        // entries again.
        let enough = listed && (is_async || by.len() >= need);
        if enough && leased {
            effects.push(Effect::Acknowledge {
                through: commit,
                has_waited: waits && by.len() > 1,
                by,
                recheck_before,
            });
            primary.acknowledged = commit;
            primary.withheld = None;
            primary.take_resolutions(commit);
            return;
        }
        let at = primary.take_resolutions(commit);
        if let Some(last) = at.last().copied().filter(|_| leased) {
            primary.answered_alone = last;
            effects.push(Effect::AcknowledgeAlone { at, by });
        }
        let since = *primary.withheld.get_or_insert(now.mono);
        if now.mono.since(since) > self.options.acknowledge_within {
            let reason = if enough { "the primary lost its lease" } else { "fewer replicas in sync than min_in_sync" };
            effects.push(Effect::Abandon { through: commit, reason });
            primary.acknowledged = commit;
            primary.withheld = None;
        }
    }

    pub(super) fn tick_primary(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.tend_time(now);
        if self.has_lost_majority(now.mono) {
            return self.give_up_epoch(now, effects);
        }
        self.report_configuration(now, effects);
        let (healthy, has_contact) = (self.is_healthy(now.mono), self.has_contact(now.mono));
        let asks = self.asks_for_promises(now.mono);
        let Some(primary) = &mut self.primary else { return };
        if has_contact {
            primary.last_contact = primary.last_contact.max(now.mono);
        }
        if asks && !primary.asking && primary.hand_over.is_none() {
            primary.ask_again(now.mono);
        }
        if !healthy {
            // An unhealthy primary sends no heartbeats, so it must not treat its peers as silent.
            primary.peers.values_mut().for_each(|p| p.reset_timers(now.mono));
        }
        if now.mono >= primary.next_heartbeat {
            primary.next_heartbeat = now.mono + self.options.heartbeat;
            self.send_heartbeats(now, effects);
            if !self.has_contact(now.mono) {
                self.read_configuration(now, effects);
            }
        }
        self.tend_pace(now, effects);
        self.advance(now, effects);
    }

    /// Whether heartbeats ask the backups to promise not to take over. This is true while the primary has contact or
    /// can still regain it.
    ///
    /// A primary without contact serves nothing, so it must allow the other members to take over if they can reach each
    /// other. After it loses contact, the primary has `retry_after` to regain it by removing a silent member. It then
    /// releases the backups from their promises. It asks for promises again once every member that the lease needs is
    /// responding.
    ///
    /// A member with a slow disk answers late. A failover would not help, because the next primary would also wait for
    /// that member. This primary therefore keeps the promises until it has had time to find and remove a slow member.
    pub(super) fn asks_for_promises(&self, now: Mono) -> bool {
        let Some(primary) = &self.primary else { return false };
        let may_return = now <= primary.last_contact + self.options.retry_after;
        if may_return || self.has_contact(now) {
            return true;
        }
        let (silent_after, heartbeat) = (self.options.silent_after, self.options.heartbeat);
        let may_be_late = now <= primary.last_contact + self.options.slow.remove_after + silent_after * 4;
        let is_prompt = |p: &PeerProgress| now.since(p.newest_heartbeat_ack) <= heartbeat * 4;
        let is_late = |p: &PeerProgress| may_be_late && now.since(p.heard) <= silent_after;
        self.reached(true, false, |p| is_prompt(p) || is_late(p))
    }

    pub(super) fn peer_status(&self, now: Mono) -> Vec<PeerStatus> {
        let last = self.log.last().index;
        let peers = self.primary.iter().flat_map(|p| p.peers.values());
        let status = |peer: &PeerProgress| PeerStatus {
            node: peer.node,
            in_sync: self.hard.configuration.in_sync.iter().any(|m| peer.is(*m)),
            matched: peer.persisted,
            silent_for: now.since(peer.heard),
            lag_entries: last.0.saturating_sub(peer.persisted.0),
            lag: peer.behind.map_or(std::time::Duration::ZERO, |since| now.since(since)),
            snapshot: peer.receives_snapshot(),
        };
        peers.map(status).collect()
    }
}
