//! Building blocks of the byte encodings. Decoding returns `None` for malformed bytes and never panics.

use bytes::Bytes;
use fulcrum_types::{DataId, Dot, VersionVector};

/// An actor's id consists of its era in the upper bits and this many random bits.
pub(super) const RANDOM_BITS: u32 = 32;

/// Appends encoded values to a buffer.
pub(super) trait Encode {
    fn number(&mut self, number: u64);
    fn fixed(&mut self, number: u64);
    fn bytes(&mut self, bytes: &[u8]);

    fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    fn flag(&mut self, flag: bool) {
        self.number(u64::from(flag));
    }

    fn signed(&mut self, number: i128) {
        let zigzag = ((number << 1) ^ (number >> 127)).cast_unsigned();
        self.number((zigzag >> 64) as u64);
        self.number(zigzag as u64);
    }

    /// The first actor of an era.
    fn era(&mut self, era: DataId) {
        self.number(era.0 >> RANDOM_BITS);
    }

    fn dot(&mut self, dot: Dot) {
        self.fixed(dot.actor.0);
        self.number(dot.counter);
    }

    /// A list of dots. A dot omits its actor if the previous dot has the same one.
    fn dots(&mut self, dots: &[Dot]) {
        self.count(dots.len());
        let mut previous = None;
        for dot in dots {
            let is_new = previous.replace(dot.actor) != Some(dot.actor);
            self.number(dot.counter << 1 | u64::from(is_new));
            if is_new {
                self.fixed(dot.actor.0);
            }
        }
    }

    fn vector(&mut self, vector: &VersionVector) {
        self.count(vector.len());
        vector.iter().for_each(|dot| self.dot(dot));
    }

    fn list<T>(&mut self, items: &[T], mut each: impl FnMut(&mut Self, &T)) {
        self.count(items.len());
        items.iter().for_each(|item| each(self, item));
    }

    fn optional<T>(&mut self, item: Option<T>, present: impl FnOnce(&mut Self, T)) {
        self.flag(item.is_some());
        if let Some(item) = item {
            present(self, item);
        }
    }
}

impl Encode for Vec<u8> {
    fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.push(number as u8);
    }

    fn fixed(&mut self, number: u64) {
        self.extend_from_slice(&number.to_be_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.extend_from_slice(bytes);
    }
}

/// Reads what [`Encode`] wrote. Byte strings share the buffer.
pub(super) struct Decoder<'a> {
    buffer: &'a Bytes,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    pub(super) fn new(buffer: &'a Bytes) -> Self {
        Self { buffer, rest: buffer }
    }

    /// Decodes one value that must fill the whole buffer.
    pub(super) fn whole<T>(buffer: &'a Bytes, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut decoder = Self::new(buffer);
        read(&mut decoder).filter(|_| decoder.is_done())
    }

    pub(super) fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.rest.split_off_first()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    pub(super) fn fixed(&mut self) -> Option<u64> {
        Some(u64::from_be_bytes(self.rest.split_off(..8)?.try_into().ok()?))
    }

    pub(super) fn count(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok()
    }

    pub(super) fn bytes(&mut self) -> Option<Bytes> {
        let length = self.count()?;
        Some(self.buffer.slice_ref(self.rest.split_off(..length)?))
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        Some(self.number()? != 0)
    }

    pub(super) fn signed(&mut self) -> Option<i128> {
        let zigzag = u128::from(self.number()?) << 64 | u128::from(self.number()?);
        Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    pub(super) fn era(&mut self) -> Option<DataId> {
        Some(DataId(self.number()? << RANDOM_BITS))
    }

    pub(super) fn dot(&mut self) -> Option<Dot> {
        let (actor, counter) = (DataId(self.fixed()?), self.number()?);
        Some(Dot { actor, counter })
    }

    pub(super) fn dots(&mut self) -> Option<Vec<Dot>> {
        let mut previous = None;
        self.list(|from| {
            let number = from.number()?;
            if number & 1 == 1 {
                previous = Some(DataId(from.fixed()?));
            }
            let (actor, counter) = (previous?, number >> 1);
            (counter > 0).then_some(Dot { actor, counter })
        })
    }

    pub(super) fn vector(&mut self) -> Option<VersionVector> {
        Some(self.list(Self::dot)?.into_iter().collect())
    }

    pub(super) fn list<T>(&mut self, mut each: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.count().filter(|count| *count <= self.rest.len())?;
        let mut items = Vec::with_capacity(count.min(1024));
        for _ in 0..count {
            items.push(each(self)?);
        }
        Some(items)
    }

    pub(super) fn optional<T>(&mut self, present: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        match self.flag()? {
            true => present(self).map(Some),
            false => Some(None),
        }
    }
}

/// Mixes a number into a hash, with the finalizer of `SplitMix64`. The hash is not cryptographic.
pub(super) fn mix(hash: u64, number: u64) -> u64 {
    let mut mixed = (hash.rotate_left(23) ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Mixes bytes and their length into a hash.
pub(super) fn mix_bytes(hash: u64, bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(mix(hash, bytes.len() as u64), |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash, u64::from_le_bytes(word))
    })
}
