//! Receives the messages of peers. The replica first fences off older epochs and modes, and then passes each message
//! to the role that handles it.
//!
//! | sender's epoch | usual reaction |
//! | --- | --- |
//! | older | ignore the message, and answer with the current configuration ([`Body::Stale`]) |
//! | the same | handle the message |
//! | newer | enter that epoch, which deposes a primary, and handle the message |

use super::OrderedReplica;
use crate::contract::{Effect, Header, Message};
use crate::ordered::backup::{ProbeAnswer, compare_extent};
use crate::ordered::body::{Body, LogExtent};
use fulcrum_types::{NodeId, Now};

impl OrderedReplica {
    pub(super) fn receive(&mut self, now: Now, from: NodeId, message: Message, effects: &mut Vec<Effect>) {
        let header = message.header;
        if from == self.local.me().node {
            return;
        }
        if self.local.peers().any(|peer| peer == from) {
            self.local.wall_clocks.note_reading(from, header.wall_ms, now.mono);
        }

        let is_understood = self.local.agree_on_mode(now, from, &message, effects);
        if !is_understood {
            return;
        }

        // Voters accept these messages in any epoch, and begin no epoch because of them (rule "pre-vote").
        let is_voting = self.local.is_voting();
        let is_campaign_message =
            matches!(message.body, Body::Probe { .. } | Body::ProbeReply { .. } | Body::RequestVote { .. });
        if is_voting && is_campaign_message {
            return self.deliver(now, from, message, effects);
        }

        // A sender in an older epoch only gets the configuration. A voter still accepts the sender's configuration,
        // because votes raise its own epoch without one.
        if header.epoch < self.local.epoch() {
            if !matches!(message.body, Body::Stale { .. }) {
                return self.local.send_configuration(now, from, effects);
            }
            if !is_voting {
                return;
            }
        }

        self.observe_epoch(now, header.epoch, effects);
        self.deliver(now, from, message, effects);
    }

    /// Handles the messages that apply in every role, and passes the others to the current role.
    fn deliver(&mut self, now: Now, from: NodeId, message: Message, effects: &mut Vec<Effect>) {
        let header = message.header;
        match message.body {
            Body::Stale { configuration } => self.adopt(now, configuration, effects),
            Body::Probe { extent } => self.on_probe(now, from, header, extent, effects),
            Body::ProbeReply { extent, eligible, healthy } => {
                self.on_probe_reply(now, from, header, ProbeAnswer { extent, eligible, healthy }, effects);
            }
            Body::RequestVote { last, given_up_at } => {
                self.on_request_vote(now, from, header, last, given_up_at, effects)
            }
            Body::SnapshotProgress { .. } => self.on_snapshot_progress(now, from, &message, effects),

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

            Body::Append { .. }
            | Body::History { .. }
            | Body::TakeOver { .. }
            | Body::Vote { .. }
            | Body::Fetch { .. }
            | Body::Fetched { .. } => self.deliver_to_backup(now, from, &message, effects),

            // The runner handles these messages.
            Body::NodeHeartbeat(_)
            | Body::Leaderless(_)
            | Body::MoveProbe(_)
            | Body::DiskFull
            | Body::Damaged
            | Body::Intact => {}
        }
    }

    fn deliver_to_backup(&mut self, now: Now, from: NodeId, message: &Message, effects: &mut Vec<Effect>) {
        let Self { local, backup, primary: None } = self else { return };

        match &message.body {
            Body::Append { .. } => backup.on_append(local, now, from, message, effects),
            Body::History { committed, epoch_starts } => {
                backup.on_history(local, from, *committed, epoch_starts, effects)
            }
            Body::Fetch { last, epoch_starts } => backup.on_fetch(local, now, from, *last, epoch_starts, effects),

            // These messages can bring the replica closer to leading.
            Body::TakeOver { last, given_up_at } => {
                let is_accepted = backup.accept_hand_over(local, now, from, *last, *given_up_at);
                if is_accepted {
                    self.campaign(now, effects);
                }
            }
            Body::Vote { last } => {
                let is_current = backup.note_vote(local, from, message.header, *last);
                if is_current {
                    self.count_votes(now, effects);
                }
            }
            Body::Fetched { .. } => {
                let has_appended = backup.append_fetched(local, now, from, message, effects);
                if has_appended {
                    self.count_votes(now, effects);
                }
            }
            _ => {}
        }
    }

    fn on_probe(&mut self, now: Now, from: NodeId, header: Header, extent: LogExtent, effects: &mut Vec<Effect>) {
        self.backup.note_report(now.mono, from, header, extent);

        if let Some(primary) = &mut self.primary {
            primary.announce_to(&self.local, now, from, effects);
            let eligible = false;
            self.backup.reply_to_probe(&self.local, now, from, header, eligible, effects);
        } else if self.local.is_voting() {
            self.answer_candidate(now, from, header, extent.last, effects);
        } else {
            self.backup.answer_rival(&mut self.local, now, from, header, extent, effects);
        }
    }

    fn on_probe_reply(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        answer: ProbeAnswer,
        effects: &mut Vec<Effect>,
    ) {
        self.backup.note_report(now.mono, from, header, answer.extent);
        self.local.note_answer(from, header, answer.extent);

        // The peer may be a new voter that does not have the newest configuration yet.
        if self.local.is_voting() && header.version < self.local.configuration().version {
            self.local.send_configuration(now, from, effects);
        }
        if !self.is_primary() {
            compare_extent(&mut self.local, from, header, answer.extent, effects);
        }

        let is_probing = self.backup.note_probe_answer(from, header, answer);
        if is_probing {
            self.campaign(now, effects);
        }
    }
}
