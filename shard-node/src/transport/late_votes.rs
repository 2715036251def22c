//! A simulated adversary that makes every `raft` and `paxos` election fail, for the lab. It only delays messages.

use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{GroupId, NodeId};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The newest request for a vote that this node has tried to send to each voter.
#[derive(Default)]
pub(super) struct LateVotes(BTreeMap<(NodeId, GroupId), Message>);

impl LateVotes {
    /// Returns the message to send instead of `message`. A request for a vote waits until the candidate has begun a
    /// later election, in which the vote no longer counts. A repeated request replaces the waiting one.
    pub(super) fn delay<'a>(&mut self, to: NodeId, group: GroupId, message: &'a Message) -> Option<Cow<'a, Message>> {
        if !matches!(message.body, Body::RequestVote { .. }) {
            return Some(Cow::Borrowed(message));
        }
        let earlier = self.0.insert((to, group), message.clone())?;
        (earlier.header.epoch < message.header.epoch).then_some(Cow::Owned(earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_replication::Header;
    use fulcrum_types::{Epoch, LogPosition};

    #[test]
    fn a_request_for_a_vote_is_sent_when_the_next_election_begins() {
        let last = LogPosition::default();
        let mut votes = LateVotes::default();
        let mut sent_epoch = |epoch, body| {
            let header = Header { epoch: Epoch(epoch), ..Header::default() };
            let message = Message { header, body };
            let sent = votes.delay(NodeId(2), GroupId(1), &message);
            sent.map(|sent| sent.header.epoch.0)
        };
        let request = || Body::RequestVote { last, given_up_at: None };
        assert_eq!(sent_epoch(2, request()), None);
        assert_eq!(sent_epoch(2, request()), None);
        assert_eq!(sent_epoch(2, Body::Vote { last }), Some(2));
        assert_eq!(sent_epoch(4, request()), Some(2));
    }
}
