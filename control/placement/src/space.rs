//! The rule that decides whether a copy of a replica fits on a disk.
//!
//! Placement applies it when it chooses a node, and that node applies it again when the data arrives. The **spare**
//! space of a disk is its free space above the reserve.

/// The part of the spare space that copies leave to the writes of clients: a quarter.
#[must_use]
pub const fn headroom_bytes(spare_bytes: u64) -> u64 {
    spare_bytes / 4
}

/// How well copies fit on a disk. A better fit compares as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fit {
    /// They would fill the disk.
    None,
    /// They need some of the [headroom](headroom_bytes). That is the last resort for a group that lacks a replica.
    Tight,
    /// They leave the headroom.
    Ample,
}

impl Fit {
    /// Judges copies that add `bytes` together.
    #[must_use]
    pub const fn of(bytes: u64, spare_bytes: u64) -> Self {
        if bytes >= spare_bytes {
            Self::None
        } else if bytes > spare_bytes - headroom_bytes(spare_bytes) {
            Self::Tight
        } else {
            Self::Ample
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_leave_a_quarter_and_nothing_fits_on_a_full_disk() {
        assert_eq!([75, 76, 99, 100].map(|bytes| Fit::of(bytes, 100)), [Fit::Ample, Fit::Tight, Fit::Tight, Fit::None]);
        assert_eq!(Fit::of(0, 0), Fit::None);
    }
}
