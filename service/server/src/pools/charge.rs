//! Charges: guards that return their bytes to a pool when they are dropped.

use super::connection::Call;
use super::{Awaits, Pool};
use bytes::Bytes;
use std::sync::Arc;

/// Bytes of a pool that a call holds. Dropping the charge releases them. The default holds nothing.
#[derive(Debug, Default)]
pub struct Charge(Option<Reservation>);

/// What the ledger has counted for a charge. Only the ledger changes it.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) call: Arc<Call>,
    pub(super) pool: Pool,
    /// The class of the call at the time of the charge.
    pub(super) class: usize,
    pub(super) bytes: usize,
    /// From this tick on, the charge makes its connection count as stalled.
    pub(super) due_tick: u64,
}

impl Charge {
    pub(super) fn new(reservation: Reservation) -> Self {
        Self(Some(reservation))
    }

    /// The number of bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |reservation| reservation.bytes)
    }

    /// Changes the number of bytes without waiting, and sets a new due time.
    pub fn renew(&mut self, bytes: usize, awaits: Awaits) {
        if let Some(reservation) = &mut self.0 {
            let pools = reservation.call.pools().clone();
            pools.resize(reservation, bytes, awaits);
        }
    }

    /// Returns `bytes` with this charge attached. The charge ends when the last slice of the result is dropped.
    #[must_use]
    pub fn attach(self, bytes: Bytes) -> Bytes {
        if self.bytes() == 0 {
            return bytes;
        }
        Bytes::from_owner(ChargedBuffer { bytes, _charge: self })
    }

    /// Like [`Self::attach`], for a charge that several buffers share.
    pub fn share(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBuffer { bytes, _charge: self.clone() })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(reservation) = &self.0 {
            reservation.call.pools().release(reservation);
        }
    }
}

/// Bytes that keep a charge alive.
struct ChargedBuffer<C> {
    bytes: Bytes,
    _charge: C,
}

impl<C> AsRef<[u8]> for ChargedBuffer<C> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
