//! Conversions of consistent cuts for the public backup API.

use super::{Malformed, v1};
use fulcrum_types::{Cut, CutId, CutPoint, GroupId, Participant, ReplicatedTime, Version};

/// Converts the cut's point in each group to the wire format.
#[must_use]
pub fn points_to_wire(cut: &Cut) -> Vec<v1::cut::Group> {
    let point = |(participant, point): (&Participant, &CutPoint)| v1::cut::Group {
        keyspace: participant.keyspace.0,
        id: participant.group.0,
        at: Some(point.position.into()),
        time_ms: point.time.0,
        committed: cut.committed.get(&participant.group).into_iter().flatten().map(|version| version.0).collect(),
    };
    cut.points.iter().map(point).collect()
}

/// Converts a cut from the wire.
///
/// # Errors
/// A required field is missing. The error names it.
pub fn cut_from_wire(wire: &v1::Cut) -> Result<Cut, Malformed> {
    let mut cut = Cut { id: CutId(wire.id), ..Cut::default() };
    for group in &wire.groups {
        let position = group.at.ok_or_else(|| Malformed::missing("cut.group.at"))?.into();
        let point = CutPoint { position, time: ReplicatedTime(group.time_ms) };
        cut.points.insert(Participant::new(group.keyspace, group.id), point);
        if !group.committed.is_empty() {
            cut.committed.insert(GroupId(group.id), group.committed.iter().copied().map(Version).collect());
        }
    }
    Ok(cut)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::LogPosition;

    #[test]
    fn a_cut_survives_a_round_trip() {
        let at = |group: u64| Participant::new(1, group);
        let point = |index: u64| CutPoint { position: LogPosition::new(2, index), time: ReplicatedTime(index * 10) };
        let committed = [(GroupId(5), vec![Version(2)])].into();
        let cut =
            Cut { id: CutId(7), points: [(at(3), point(4)), (at(5), point(6))].into(), committed, ..Cut::default() };
        let mut wire = v1::Cut { id: 7, groups: points_to_wire(&cut), ..v1::Cut::default() };
        assert_eq!(cut_from_wire(&wire), Ok(cut));
        wire.groups[0].at = None;
        assert!(cut_from_wire(&wire).is_err());
    }
}
