//! Releases and cluster versions.
//!
//! A **cluster version** names one set of formats and one behaviour of the state machine. A release supports a range of
//! them. It reads the whole range, and writes only what the active version allows. `docs/guides/upgrades.md` has the
//! rules for operators, and `internals/upgrades.md` those for a new version.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The oldest cluster version in which this release can run. A stopped cluster opens in the version that it had.
const OLDEST: ClusterVersion = ClusterVersion::FIRST;
/// The newest version of the previous release. Processes that lack it cannot decode all that this release sends.
const PREVIOUS: ClusterVersion = ClusterVersion::SECOND;
/// The newest cluster version that this release supports.
pub const NEWEST: ClusterVersion = ClusterVersion::THIRD;

/// What each version enables, in the words of `fulcrum status`. A feature that waits for a version adds its line here.
const FEATURES: &[(ClusterVersion, &str)] = &[
    (ClusterVersion::SECOND, "batches and scans with whole transactions"),
    (ClusterVersion::SECOND, "smaller commits of transactions on more than 8 groups"),
    (ClusterVersion::THIRD, "snapshots and long reads without a pause of transactions"),
    (ClusterVersion::THIRD, "range deletes that spare later writes"),
    (ClusterVersion::THIRD, "mirrors"),
    (ClusterVersion::THIRD, "appends, and upper bounds of increments"),
];

/// A set of formats, and a behaviour of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of the first release.
    pub const FIRST: Self = Self(1);
    /// The version that release 0.2.0 adds.
    pub const SECOND: Self = Self(2);
    /// The version that release 0.3.0 adds.
    pub const THIRD: Self = Self(3);

    /// Returns what a change from `active` to this version enables. `None` if this release does not know the version.
    #[must_use]
    pub fn features_since(self, active: Self) -> Option<Vec<&'static str>> {
        let added = FEATURES.iter().filter(|(version, _)| active < *version && *version <= self);
        (self <= NEWEST).then(|| added.map(|(_, feature)| *feature).collect())
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A release of Fulcrum, and the cluster versions that it supports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Release {
    /// The number of the release, such as `0.1.0`.
    pub name: String,
    /// The oldest supported version.
    pub oldest: ClusterVersion,
    /// The newest supported version.
    pub newest: ClusterVersion,
}

impl Release {
    /// Creates a release that supports the versions from `oldest` through `newest`.
    #[must_use]
    pub fn new(name: &str, oldest: ClusterVersion, newest: ClusterVersion) -> Self {
        Self { name: name.to_owned(), oldest, newest }
    }

    /// The release of this program.
    #[must_use]
    pub fn current() -> Self {
        Self::new(env!("CARGO_PKG_VERSION"), OLDEST, NEWEST)
    }

    /// Whether a process of this release can run beside this program.
    #[must_use]
    pub fn is_recent(&self) -> bool {
        self.newest >= PREVIOUS
    }

    /// Checks that the release can run while `version` is active.
    pub fn check(&self, version: ClusterVersion) -> Result<(), UnsupportedVersion> {
        let is_supported = (self.oldest..=self.newest).contains(&version);
        if is_supported { Ok(()) } else { Err(UnsupportedVersion { version, release: self.clone() }) }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, oldest, newest } = self;
        if oldest == newest {
            return write!(f, "release {name} (cluster version {oldest})");
        }
        write!(f, "release {name} (cluster versions {oldest} to {newest})")
    }
}

/// The active cluster version is outside the range of a release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsupportedVersion {
    /// The active version.
    pub version: ClusterVersion,
    /// The release that cannot run.
    pub release: Release,
}

impl fmt::Display for UnsupportedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { version, release } = self;
        let advice = if *version > release.newest {
            "run the newer release, because a finalized upgrade cannot be undone"
        } else {
            "run an older release that supports both versions, and finalize that upgrade first"
        };
        write!(f, "cluster version {version} is active, and {release} does not support it; {advice}")
    }
}

impl std::error::Error for UnsupportedVersion {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_outside_the_range_is_rejected_with_advice() {
        let release = Release::new("0.3.0", ClusterVersion(2), ClusterVersion(3));
        let [old, first, last, new] = [1, 2, 3, 4].map(|version| release.check(ClusterVersion(version)));
        assert_eq!((first, last), (Ok(()), Ok(())));
        assert!(old.unwrap_err().to_string().contains("run an older release"));
        assert_eq!(
            new.unwrap_err().to_string(),
            "cluster version 4 is active, and release 0.3.0 (cluster versions 2 to 3) does not support it; run the \
             newer release, because a finalized upgrade cannot be undone"
        );
    }
}
