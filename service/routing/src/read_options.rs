//! Decodes the consistency options of a client's read, and derives the read request for each group from them.

use crate::local_reads;
use fulcrum_api::wire::v1;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::limits::{MAX_ACCEPTABLE_LEVELS, MAX_CLOCK_ACTORS};
use fulcrum_types::{
    GroupId, Level, LogPosition, LoweredBy, Operation, Query, ReadRequest, RequestError, SessionToken, VersionVector,
};
use std::sync::Arc;
use std::time::Duration;

/// The weaker levels that a read accepts, and its latency target.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Fallback {
    /// The levels, in order of preference.
    pub levels: Vec<Level>,
    /// The latency target.
    pub within: Option<Duration>,
    /// The level to which an earlier read of the same scan was lowered, and why. The read starts at this level.
    pub lowered_to: Option<(Level, LoweredBy)>,
}

/// The decoded read options of a request.
#[derive(Clone, Debug)]
pub struct ReadConsistency {
    /// The requested level.
    pub level: Level,
    /// Set if the client accepts weaker levels. Only routers use it.
    pub fallback: Option<Arc<Fallback>>,
    /// The positions that the client's session has seen.
    pub session: Option<SessionToken>,
    /// See [`ReadRequest::quorum`].
    pub quorum: u32,
    /// Whether a batch or a scan may show a part of a transaction. Only routers use it.
    pub allows_torn: bool,
}

impl ReadConsistency {
    /// Decodes the options of a read in `keyspace`.
    ///
    /// # Errors
    /// A level is malformed, or there are too many levels or actors. The read of a snapshot has no level.
    pub fn decode(keyspace: &Keyspace, options: Option<v1::ReadOptions>) -> Result<Self, RequestError> {
        let options = options.unwrap_or_default();
        check_limits(&options)?;
        if !options.snapshot.is_empty() {
            let reason = "only routers serve snapshots; nothing was read; send the request to a router".into();
            return Err(RequestError::Invalid { reason });
        }

        let level = match options.consistency {
            Some(consistency) => consistency.try_into()?,
            None => keyspace.options.default_level,
        };
        Ok(Self {
            level,
            fallback: Fallback::decode(level, options.acceptable, options.within_us)?.map(Arc::new),
            session: options.session.map(Into::into),
            quorum: options.read_quorum,
            allows_torn: options.allow_torn,
        })
    }

    /// Whether a batch or a scan with these options asks for whole transactions.
    #[must_use]
    pub fn wants_whole(&self) -> bool {
        self.level == Level::Linearizable && !self.allows_torn
    }

    /// Returns the read operation for one group.
    #[must_use]
    pub fn request(&self, keyspace: &Keyspace, group: GroupId, query: Query) -> Operation {
        Operation::Read(ReadRequest {
            level: self.level,
            seen: self.seen(keyspace, group),
            slots: None,
            quorum: self.quorum,
            seen_clock: self.seen_clock(group),
            is_local: false,
            query,
        })
    }

    /// Returns whether a get with these options may be a local read in `sync`.
    #[must_use]
    pub fn may_be_local(&self, group: GroupId) -> bool {
        self.level == Level::Linearizable && local_reads::session_allows(self.session.as_ref(), group)
    }

    /// Returns the writes of a `leaderless` group that the session has seen.
    #[must_use]
    pub fn seen_clock(&self, group: GroupId) -> VersionVector {
        let clock = self.session.as_ref().and_then(|token| token.clocks.get(&group));
        clock.cloned().unwrap_or_default()
    }

    /// Returns the newest position in a group's history that the session has seen.
    #[must_use]
    pub fn seen(&self, keyspace: &Keyspace, group: GroupId) -> Option<LogPosition> {
        known_position(keyspace, group, self.session.as_ref())
    }
}

/// Returns the position of a session for a read. The position 0.0 is unknown, so a `session` read needs the primary.
pub(crate) fn known_position(
    keyspace: &Keyspace,
    group: GroupId,
    session: Option<&SessionToken>,
) -> Option<LogPosition> {
    keyspace.session_position(group, session).filter(|seen| *seen != LogPosition::default())
}

impl Fallback {
    /// Decodes the levels that a read accepts besides `requested`. Returns `None` if there are none.
    fn decode(
        requested: Level,
        acceptable: Vec<v1::Consistency>,
        within_us: u64,
    ) -> Result<Option<Self>, RequestError> {
        let mut levels = Vec::new();
        for level in acceptable {
            let level: Level = level.try_into()?;
            if level != requested && !levels.contains(&level) {
                levels.push(level);
            }
        }
        if levels.is_empty() {
            return Ok(None);
        }

        let within = (within_us > 0).then(|| Duration::from_micros(within_us));
        Ok(Some(Self { levels, within, lowered_to: None }))
    }
}

fn check_limits(options: &v1::ReadOptions) -> Result<(), RequestError> {
    if options.acceptable.len() > MAX_ACCEPTABLE_LEVELS {
        let reason = format!("a read accepts at most {MAX_ACCEPTABLE_LEVELS} weaker levels; shorten `acceptable`");
        return Err(RequestError::Invalid { reason });
    }

    let mut clocks = options.session.iter().flat_map(|token| token.clocks.values());
    if clocks.any(|clock| clock.dots.len() > MAX_CLOCK_ACTORS) {
        let reason = format!("a clock of the session has more than {MAX_CLOCK_ACTORS} actors; start a new session");
        return Err(RequestError::Invalid { reason });
    }
    Ok(())
}
