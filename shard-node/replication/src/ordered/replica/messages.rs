//! Receives the messages of peers. The replica first fences off older epochs and modes, and then passes each message
//! to the role that handles it.
//!
//! | sender's epoch | usual reaction |
//! | --- | --- |
//! | older | ignore the message, and answer with the current configuration ([`Body::Stale`]) |
//! | the same | handle the message |
//! | newer | enter that epoch, which deposes a primary, and handle the message |

use super::OrderedReplica;
use super::transfers::SnapshotProgress;
use crate::contract::body::{Body, LogExtent};
use crate::contract::{Effect, Header, Message, Probation};
use crate::ordered::backup::{CampaignProgress, CanvassAnswer, compare_extent};
use fulcrum_types::{LogPosition, Member, Mono, NodeId, Now};

/// What a replica does with a message after it has compared the modes.
enum ModeFencing {
    /// Process the message.
    Accept,
    /// Send the configuration to the sender, and process the message.
    AcceptAndInform,
    /// Send the configuration to the sender, and drop the message.
    RejectAndInform,
}

/// What a replica does with a message after it has compared the epochs.
enum EpochFencing {
    /// Enter the sender's epoch if it is newer, and process the message.
    Accept,
    /// Process the message without entering the sender's epoch.
    Exempt,
    /// Send the configuration to the sender, and drop the message.
    RejectAndInform,
    /// Drop the message.
    Reject,
}

impl OrderedReplica {
    pub(super) fn receive(&mut self, now: Now, from: NodeId, message: Message, effects: &mut Vec<Effect>) {
        let header = message.header;
        if from == self.local.me().node {
            return;
        }

        // Every message carries a reading of the sender's wall clock, even one that fencing rejects.
        if self.local.peers().any(|peer| peer == from) {
            self.local.wall_clocks.note_reading(from, header.wall_ms, now.mono);
        }

        // The message must pass two checks: of the sender's mode, and of its epoch.
        match self.fence_mode(&message) {
            ModeFencing::Accept => {}
            ModeFencing::AcceptAndInform => self.local.send_configuration(now, from, effects),
            ModeFencing::RejectAndInform => return self.local.send_configuration(now, from, effects),
        }
        match self.fence_epoch(header, &message.body) {
            EpochFencing::Accept => self.observe_epoch(now, header.epoch, effects),
            EpochFencing::Exempt => {}
            EpochFencing::RejectAndInform => return self.local.send_configuration(now, from, effects),
            EpochFencing::Reject => return,
        }
        self.exchange_placeholders(now, from, &message.body, effects);
        self.deliver(now, from, message, effects);
    }

    /// Lets a replica learn from a voter itself that it has filled its placeholder, in case the store is down by then.
    /// The replica sends its configuration, and the voter answers with its own.
    fn exchange_placeholders(&self, now: Now, from: NodeId, body: &Body, effects: &mut Vec<Effect>) {
        let local = &self.local;
        let must_send = match body {
            Body::Stale { configuration } => {
                configuration.has_member(Member::placeholder(local.me().node)) && local.is_member()
            }
            _ => local.has_placeholder_for(from),
        };
        if must_send {
            local.send_configuration(now, from, effects);
        }
    }

    /// Decides on a message if its sender or this replica has missed a mode change (rule "missed change").
    ///
    /// A replica that is still in the old mode would misread the message. For example, a `sync` backup that lacks a
    /// committed entry concludes that its disk has reverted. In the other modes, it is normal for a backup to lack
    /// committed entries.
    fn fence_mode(&self, message: &Message) -> ModeFencing {
        let header = message.header;
        if header.mode_change == self.local.mode_change_number() {
            return ModeFencing::Accept;
        }

        // A replica that is behind accepts only the new configuration. It asks for that by sending its old one.
        let carries_configuration = matches!(message.body, Body::Stale { .. });
        if header.version > self.local.configuration().version {
            return if carries_configuration { ModeFencing::Accept } else { ModeFencing::RejectAndInform };
        }

        // The sender is behind. If its epoch is higher, it comes from a failed election (rule "failed epochs").
        let has_failed_epoch = self.local.configuration().has_left_votes() && header.epoch > self.local.epoch();
        if has_failed_epoch {
            ModeFencing::RejectAndInform
        } else if carries_configuration {
            ModeFencing::AcceptAndInform
        } else {
            ModeFencing::Accept
        }
    }

    fn fence_epoch(&self, header: Header, body: &Body) -> EpochFencing {
        let is_voting = self.local.is_voting();
        let is_older = header.epoch < self.local.epoch();

        match body {
            // Voters accept these messages in any epoch, and begin no epoch because of them (rule "pre-vote").
            Body::Canvass { .. } | Body::CanvassReply { .. } | Body::RequestVote { .. } if is_voting => {
                EpochFencing::Exempt
            }
            // Votes raise a voter's epoch without a configuration, so an older sender can have a newer configuration.
            Body::Stale { .. } if is_voting => EpochFencing::Accept,
            Body::Stale { .. } if is_older => EpochFencing::Reject,
            _ if is_older => EpochFencing::RejectAndInform,
            _ => EpochFencing::Accept,
        }
    }

    /// Handles the messages that apply in every role, and passes the others to the current role.
    fn deliver(&mut self, now: Now, from: NodeId, message: Message, effects: &mut Vec<Effect>) {
        let header = message.header;
        match message.body {
            Body::Stale { configuration } => self.adopt(now, configuration, effects),
            Body::Canvass { extent } => self.on_canvass(now, from, header, extent, effects),
            Body::CanvassReply { extent, eligible, healthy } => {
                self.on_canvass_reply(now, from, header, CanvassAnswer { extent, eligible, healthy }, effects);
            }
            Body::RequestVote { last, given_up_at } => {
                self.on_request_vote(now, from, header, last, given_up_at, effects)
            }
            Body::SnapshotProgress { transfer, next, has_gap } => {
                self.on_snapshot_progress(now, from, header, SnapshotProgress { transfer, next, has_gap }, effects);
            }
            Body::Probation { node, cause, relapses } => {
                let probation = Probation::new(cause, relapses, now.mono, &self.local.options().slow);
                self.local.note_probation(node, probation, effects);
            }

            Body::Acknowledge { .. } => {
                if let Some(primary) = &mut self.primary {
                    primary.on_acknowledge(&mut self.local, now, from, &message, effects);
                }
            }
            Body::Mismatch { .. } => {
                if let Some(primary) = &mut self.primary {
                    primary.on_mismatch(&mut self.local, now, from, &message, effects);
                }
            }

            // A primary accepts no snapshot. It answers later chunks, so that their sender ends the transfer.
            Body::Snapshot { ref chunk, .. } if self.is_primary() && chunk.number == 0 => {}
            Body::Snapshot { .. } => self.backup.on_snapshot(&mut self.local, now, from, message, effects),

            // Only a backup handles these messages.
            Body::Append { .. }
            | Body::Commit { .. }
            | Body::History { .. }
            | Body::TakeOver { .. }
            | Body::Vote { .. }
            | Body::Fetch { .. }
            | Body::Fetched { .. }
                if self.is_primary() => {}
            Body::Append { .. } => self.backup.on_append(&mut self.local, now, from, &message, effects),
            Body::Commit { through } => self.backup.on_commit_notice(&mut self.local, now, from, through, effects),
            Body::History { committed, epoch_starts } => {
                self.backup.on_history(&mut self.local, from, committed, &epoch_starts, effects);
            }
            Body::TakeOver { last, given_up_at } => self.on_take_over(now, from, last, given_up_at, effects),
            Body::Vote { last } => {
                let progress = self.backup.campaigner().note_vote(&self.local, from, header, last);
                self.continue_election(now, progress, effects);
            }
            Body::Fetch { last, epoch_starts } => {
                self.backup.on_fetch(&self.local, now, from, last, &epoch_starts, effects);
            }
            Body::Fetched { previous, entries } => {
                let progress =
                    self.backup.append_fetched(&mut self.local, now, from, header, (previous, &entries), effects);
                self.continue_election(now, progress, effects);
            }

            // The runner handles these messages.
            Body::NodeHeartbeat(_)
            | Body::Leaderless { .. }
            | Body::Split(_)
            | Body::Spare
            | Body::Backfill(_)
            | Body::Scrub(_)
            | Body::Scrubbed { .. }
            | Body::Room(_)
            | Body::Stalls(_)
            | Body::Sizes(_)
            | Body::StateSize(_)
            | Body::SnapshotRequest
            | Body::Damaged { .. }
            | Body::Intact => {}
        }
    }

    fn on_take_over(
        &mut self,
        now: Now,
        from: NodeId,
        last: LogPosition,
        given_up_at: Mono,
        effects: &mut Vec<Effect>,
    ) {
        let progress = self.backup.campaigner().accept_hand_over(&self.local, now, from, last, given_up_at);
        if progress == CampaignProgress::Advanced {
            self.campaign(now, effects);
        }
    }

    /// Counts the votes again if a message has brought this candidate closer to winning.
    fn continue_election(&mut self, now: Now, progress: CampaignProgress, effects: &mut Vec<Effect>) {
        match progress {
            CampaignProgress::Advanced => self.count_votes(now, effects),
            CampaignProgress::Unchanged => {}
        }
    }

    /// Answers the canvass of a replica that knows no primary. A primary announces itself instead of supporting it.
    fn on_canvass(&mut self, now: Now, from: NodeId, header: Header, extent: LogExtent, effects: &mut Vec<Effect>) {
        self.backup.campaigner().note_report(now.mono, from, header, extent);

        if let Some(primary) = &mut self.primary {
            primary.replicator().announce_to(&self.local, now, from, effects);
            let eligible = false;
            self.backup.campaigner().reply_to_canvass(&self.local, now, from, header, eligible, effects);
        } else if self.local.is_voting() {
            self.answer_candidate(now, from, header, extent.last, effects);
        } else {
            self.backup.campaigner().answer_rival(&mut self.local, now, from, header, extent, effects);
        }
        self.backup.campaigner().canvass_founder(&self.local, now, from, effects);
    }

    /// Records the extent of a peer's log, and continues the campaign that has asked for it.
    fn on_canvass_reply(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        answer: CanvassAnswer,
        effects: &mut Vec<Effect>,
    ) {
        self.backup.campaigner().note_report(now.mono, from, header, answer.extent);
        self.local.restart.note_answer(self.local.boot(), from, header, answer.extent);

        // The peer may be a new voter that does not have the newest configuration yet.
        if self.local.is_voting() && header.version < self.local.configuration().version {
            self.local.send_configuration(now, from, effects);
        }
        if !self.is_primary() {
            compare_extent(&mut self.local, from, header, answer.extent, effects);
        }

        let progress = self.backup.campaigner().note_canvass_answer(&self.local, from, header, answer);
        if progress == CampaignProgress::Advanced {
            self.campaign(now, effects);
        }
    }
}
