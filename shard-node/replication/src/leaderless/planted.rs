//! Deliberate bugs that verification must find.
//!
//! Only the feature `planted-bugs` compiles them in. Without it, `planted!` is the constant `false`.

macro_rules! planted {
    ($core:expr, $bug:ident) => {{
        #[cfg(feature = "planted-bugs")]
        {
            $core.bug == Some($crate::leaderless::planted::Bug::$bug)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }};
}

#[cfg(feature = "planted-bugs")]
crate::ordered::planted::bugs! {
    /// A replica acknowledges writes before they are on its disk.
    AcknowledgeBeforePersist,
    /// A restarted replica keeps its actor, and continues with the counter on its disk.
    ReuseActor,
    /// A replica with new data counts for quorums before it has taken over the data of its peers.
    CountNewReplica,
    /// A replica removes a deleted key at once, before the other replicas have seen the delete.
    CollectEarly,
    /// The context that a write returns covers siblings that the client has not seen.
    ContextCoversUnseen,
    /// A session read ignores the clock of its token.
    IgnoreSession,
    /// A staleness bound counts from a peer's last report, even if the replica lacks writes of that report.
    BoundFromContact,
    /// A replica that is behind the floor of a peer takes over that floor without a full copy.
    SkipCopy,
    /// Writes need only W replicas while the group has more than N.
    SmallQuorumInChange,
    /// A replica retires actors without having the writes that its peers have of them.
    RetireEarly,
    /// Replicas store no marks, so a late attempt of a replaced write is a new write.
    ForgetRequests,
}
