//! Records of log entries, hard state and loss certificates.

use super::certificates::{EpochNeverLed, Opening};
use super::record::{seal, unseal};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_cluster::record::log::{
    get_configuration, get_entry, get_epoch_starts, get_member, get_position, put_configuration, put_entry,
    put_epoch_starts, put_member, put_position,
};
use fulcrum_cluster::record::{Decoder, Malformed, get_list, get_option, put_list, put_option, put_varint};
use fulcrum_replication::contract::{Divergence, HardState};
use fulcrum_types::{DataId, Entry, Epoch, Index, LogPosition, Member, NodeId, ReplicatedTime};

/// Usual size of an entry without its command, in bytes.
const ENTRY_HEAD: usize = 24;

/// Encodes entries that were appended together as one record.
pub(super) fn encode_run(entries: &[Entry]) -> Bytes {
    let size: usize = entries.iter().map(|entry| entry.payload.len() + ENTRY_HEAD).sum();
    seal(size, |buffer| entries.iter().for_each(|entry| put_entry(buffer, entry)))
}

pub(super) fn decode_run(record: &Bytes) -> Result<Vec<Entry>, Malformed> {
    let mut decoder = Decoder::new(unseal(record)?);
    let mut entries = Vec::new();
    while decoder.remaining() > 0 {
        entries.push(get_entry(&mut decoder)?);
    }
    Ok(entries)
}

pub(super) fn encode_base(position: LogPosition, time: ReplicatedTime) -> Bytes {
    seal(30, |buffer| {
        put_position(buffer, position);
        put_varint(buffer, time.0);
    })
}

pub(super) fn decode_base(record: &Bytes) -> Result<(LogPosition, ReplicatedTime), Malformed> {
    let mut decoder = Decoder::new(unseal(record)?);
    let base = (get_position(&mut decoder)?, ReplicatedTime(decoder.varint()?));
    decoder.finish()?;
    Ok(base)
}

pub(super) fn encode_number(number: u64) -> Bytes {
    seal(10, |buffer| put_varint(buffer, number))
}

pub(super) fn decode_number(record: &Bytes) -> Result<u64, Malformed> {
    let mut decoder = Decoder::new(unseal(record)?);
    let number = decoder.varint()?;
    decoder.finish()?;
    Ok(number)
}

pub(super) fn encode_hard_state(state: &HardState) -> Bytes {
    seal(64, |buffer| {
        put_varint(buffer, state.data.0);
        put_varint(buffer, state.epoch.0);
        put_varint(buffer, state.commit.0);
        put_varint(buffer, state.led.0);
        put_varint(buffer, state.forced.0);
        put_configuration(buffer, &state.configuration);
        put_epoch_starts(buffer, &state.epoch_starts);
        put_varint(buffer, state.reverted_from.0);
        put_varint(buffer, state.checked_tail);
        put_option(buffer, state.acknowledged, |buffer, (epoch, index)| {
            put_position(buffer, LogPosition { epoch, index });
        });
        put_option(buffer, state.voted, |buffer, (epoch, candidate)| {
            put_varint(buffer, epoch.0);
            put_varint(buffer, candidate.0);
        });
    })
}

pub(super) fn decode_hard_state(record: &Bytes) -> Result<HardState, Malformed> {
    let mut decoder = Decoder::new(unseal(record)?);
    let state = HardState {
        data: DataId(decoder.varint()?),
        epoch: Epoch(decoder.varint()?),
        commit: Index(decoder.varint()?),
        led: Epoch(decoder.varint()?),
        forced: Epoch(decoder.varint()?),
        configuration: get_configuration(&mut decoder)?,
        epoch_starts: get_epoch_starts(&mut decoder)?,
        reverted_from: DataId(decoder.varint()?),
        checked_tail: decoder.varint()?,
        acknowledged: get_option(&mut decoder, get_position)?.map(|at| (at.epoch, at.index)),
        voted: get_option(&mut decoder, |from| Ok((Epoch(from.varint()?), NodeId(from.varint()?))))?,
    };
    decoder.finish()?;
    Ok(state)
}

fn put_optional_member(buffer: &mut BytesMut, member: Option<Member>) {
    put_option(buffer, member, put_member);
}

fn get_optional_member(decoder: &mut Decoder) -> Result<Option<Member>, Malformed> {
    get_option(decoder, get_member)
}

pub(super) fn encode_divergence(divergence: &Divergence) -> Bytes {
    let size = divergence.entries.iter().map(Entry::size).sum::<usize>();
    seal(size + 64, |buffer| {
        put_varint(buffer, divergence.old_epoch.0);
        put_varint(buffer, divergence.new_epoch.0);
        put_position(buffer, divergence.common);
        put_varint(buffer, divergence.acknowledged_through.0);
        buffer.put_u8(u8::from(divergence.complete));
        put_list(buffer, &divergence.entries, put_entry);
    })
}

pub(super) fn decode_divergence(record: &Bytes) -> Result<Divergence, Malformed> {
    let mut decoder = Decoder::new(unseal(record)?);
    let divergence = Divergence {
        old_epoch: Epoch(decoder.varint()?),
        new_epoch: Epoch(decoder.varint()?),
        common: get_position(&mut decoder)?,
        acknowledged_through: Index(decoder.varint()?),
        complete: decoder.flag()?,
        entries: get_list(&mut decoder, get_entry)?,
    };
    decoder.finish()?;
    Ok(divergence)
}

pub(super) fn encode_opening(opening: &Opening) -> Bytes {
    seal(40, |buffer| {
        put_varint(buffer, opening.old_epoch.0);
        put_position(buffer, opening.promotion);
        put_optional_member(buffer, opening.deposed);
    })
}

pub(super) fn decode_opening(record: &Bytes) -> Result<Opening, Malformed> {
    let mut decoder = Decoder::new(unseal(record)?);
    let opening = Opening {
        old_epoch: Epoch(decoder.varint()?),
        promotion: get_position(&mut decoder)?,
        deposed: get_optional_member(&mut decoder)?,
    };
    decoder.finish()?;
    Ok(opening)
}

pub(super) fn encode_never_led(never_led: &EpochNeverLed) -> Bytes {
    seal(40, |buffer| {
        put_member(buffer, never_led.member);
        put_varint(buffer, never_led.first.0);
        put_optional_member(buffer, never_led.before);
    })
}

pub(super) fn decode_never_led(record: &Bytes) -> Result<EpochNeverLed, Malformed> {
    let mut decoder = Decoder::new(unseal(record)?);
    let never_led = EpochNeverLed {
        member: get_member(&mut decoder)?,
        first: Epoch(decoder.varint()?),
        before: get_optional_member(&mut decoder)?,
    };
    decoder.finish()?;
    Ok(never_led)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;
    use fulcrum_types::{ConfigVersion, GroupConfiguration, Payload};

    fn entry(index: u64, payload: Payload) -> Entry {
        Entry { position: LogPosition::new(3, index), time: ReplicatedTime(99), payload }
    }

    #[test]
    fn entries_round_trip() {
        for payload in [Payload::Noop, Payload::Command(Bytes::new()), Payload::Command(Bytes::from_static(b"xyz"))] {
            let entry = entry(7, payload);
            assert_eq!(decode_run(&encode_run(std::slice::from_ref(&entry))), Ok(vec![entry]));
        }
    }

    fn hard_state() -> HardState {
        HardState {
            data: DataId(u64::MAX),
            configuration: GroupConfiguration {
                version: ConfigVersion(300),
                epoch: Epoch(4),
                primary: Some(NodeId(2)),
                in_sync: vec![Member::new(2, 9), Member::new(3, 1)],
                replicas: vec![NodeId(1), NodeId(2), NodeId(3)],
                ..GroupConfiguration::default()
            },
            epoch: Epoch(5),
            commit: Index(1 << 40),
            epoch_starts: vec![(Epoch(1), Index(1)), (Epoch(4), Index(70))],
            voted: None,
            led: Epoch(4),
            forced: Epoch(2),
            reverted_from: DataId(77),
            checked_tail: u64::MAX,
            acknowledged: Some((Epoch(4), Index(71))),
        }
    }

    fn hard_state_of_a_voter() -> HardState {
        let state = hard_state();
        let configuration = GroupConfiguration {
            version: ConfigVersion::first_of(Epoch(4)),
            replicas_version: ConfigVersion(300),
            mode_change: Some(fulcrum_types::ModeChange { number: 2, to: fulcrum_types::Mode::Paxos }),
            left_async_in: Epoch(3),
            unverified: Epoch(2),
            leaving_votes: true,
            ..state.configuration
        };
        HardState { configuration, voted: Some((Epoch(5), NodeId(3))), ..state }
    }

    #[test]
    fn hard_state_round_trips() {
        for state in [hard_state(), hard_state_of_a_voter(), HardState::default()] {
            assert_eq!(decode_hard_state(&encode_hard_state(&state)), Ok(state));
        }
    }

    #[test]
    fn a_hard_state_with_half_a_vote_is_rejected() {
        let content = unseal(&encode_hard_state(&hard_state_of_a_voter())).unwrap();
        let half = &content[..content.len() - 1];
        // Use a valid checksum, so that the decoder sees the content.
        let record = seal(half.len(), |buffer| buffer.put_slice(half));
        assert_eq!(decode_hard_state(&record), Err(Malformed::TooShort));
    }

    #[test]
    fn divergences_round_trip() {
        let divergence = Divergence {
            old_epoch: Epoch(1),
            new_epoch: Epoch(2),
            common: LogPosition::new(1, 4),
            entries: vec![entry(5, Payload::Noop), entry(6, Payload::Command(Bytes::from_static(b"lost")))],
            acknowledged_through: Index(5),
            complete: true,
        };
        assert_eq!(decode_divergence(&encode_divergence(&divergence)), Ok(divergence));
    }

    #[test]
    fn epoch_records_round_trip() {
        let member = Member::new(3, u64::MAX);
        for known in [None, Some(member)] {
            let opening = Opening { old_epoch: Epoch(7), promotion: entry(5, Payload::Noop).position, deposed: known };
            assert_eq!(decode_opening(&encode_opening(&opening)), Ok(opening));
            let never_led = EpochNeverLed { member, first: Epoch(6), before: known };
            assert_eq!(decode_never_led(&encode_never_led(&never_led)), Ok(never_led));
        }
    }

    #[test]
    fn any_flipped_bit_in_a_record_is_detected() {
        let record = encode_run(&[entry(7, Payload::Command(Bytes::from_static(b"some command")))]);
        for bit in 0..record.len() * 8 {
            let mut damaged = record.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_run(&Bytes::from(damaged)).is_err(), "flipped bit {bit} was not detected");
        }
    }

    #[test]
    fn random_bytes_never_cause_a_panic() {
        let mut random = Rng::with_seed(1);
        for _ in 0..20_000 {
            let length = random.u64(..80);
            let noise: Vec<u8> = (0..length).map(|_| random.u8(..)).collect();
            // Use a valid checksum, so that the decoders see the content.
            let record = seal(noise.len(), |buffer| buffer.put_slice(&noise));
            let _ = (decode_run(&record), decode_hard_state(&record), decode_divergence(&record));
            let _ = (decode_base(&record), decode_number(&record));
            let _ = (decode_opening(&record), decode_never_led(&record));
            assert!(unseal(&Bytes::from(noise)).is_err());
        }
    }
}
