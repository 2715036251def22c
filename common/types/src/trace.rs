//! W3C trace context of a request: text in headers, 25 bytes in batches.
//!
//! The context is sent with a request but never affects its behaviour. It is not included in log entries, hashes or the
//! inputs of protocol cores.

use std::fmt;

/// The format version that Fulcrum writes.
const VERSION: &str = "00";
/// The standard forbids this version.
const INVALID_VERSION: &str = "ff";
/// The flag of a trace that is recorded.
const SAMPLED: u8 = 1;
/// Trace id, span id and flags.
const BYTES: usize = 16 + 8 + 1;

/// Identifies a span as the parent of spans in other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TraceContext {
    /// Trace id. Never 0.
    pub trace: u128,
    /// Span id. Never 0.
    pub span: u64,
    /// Whether the spans of this trace are recorded.
    pub sampled: bool,
}

impl TraceContext {
    /// Returns the context if the trace is recorded. Otherwise the request needs no child spans.
    #[must_use]
    pub fn if_sampled(self) -> Option<Self> {
        self.sampled.then_some(self)
    }

    /// Parses the value of a `traceparent` header. If the header has a format version above `00`, parses the known
    /// fields and ignores the rest, as the W3C standard requires.
    #[must_use]
    pub fn from_traceparent(text: &str) -> Option<Self> {
        // The header is `<version>-<trace id>-<span id>-<flags>`, in hexadecimal.
        let mut fields = text.trim().split('-');
        let version = hex_field(fields.next()?, 2)?;
        let trace = u128::from_str_radix(hex_field(fields.next()?, 32)?, 16).ok()?;
        let span = u64::from_str_radix(hex_field(fields.next()?, 16)?, 16).ok()?;
        let flags = u8::from_str_radix(hex_field(fields.next()?, 2)?, 16).ok()?;

        let has_more_fields = fields.next().is_some();
        if version == INVALID_VERSION || (version == VERSION && has_more_fields) {
            return None;
        }
        Self::new(trace, span, flags & SAMPLED != 0)
    }

    /// Parses the output of [`TraceContext::to_bytes`]. Returns `None` for malformed input.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; BYTES] = bytes.try_into().ok()?;
        let (trace, rest) = bytes.split_first_chunk::<16>()?;
        let (span, flags) = rest.split_first_chunk::<8>()?;
        let sampled = flags.first()? & SAMPLED != 0;
        Self::new(u128::from_be_bytes(*trace), u64::from_be_bytes(*span), sampled)
    }

    fn new(trace: u128, span: u64, sampled: bool) -> Option<Self> {
        (trace != 0 && span != 0).then_some(Self { trace, span, sampled })
    }

    /// Encodes the trace id (16 bytes), the span id (8 bytes) and the flags (1 byte), big endian.
    #[must_use]
    pub fn to_bytes(self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..16].copy_from_slice(&self.trace.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.span.to_be_bytes());
        bytes[24] = if self.sampled { SAMPLED } else { 0 };
        bytes
    }

    /// The trace id as 32 hexadecimal digits, as tracing tools display it.
    #[must_use]
    pub fn trace_id(self) -> String {
        format!("{:032x}", self.trace)
    }
}

/// Returns `text` if it consists of exactly this many lowercase hexadecimal digits.
fn hex_field(text: &str, digits: usize) -> Option<&str> {
    let is_hex = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    (is_hex && text.len() == digits).then_some(text)
}

/// Writes the value of a `traceparent` header.
impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = if self.sampled { SAMPLED } else { 0 };
        write!(f, "{VERSION}-{:032x}-{:016x}-{flags:02x}", self.trace, self.span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn a_context_survives_a_round_trip_as_text_and_as_bytes() {
        let context = TraceContext::from_traceparent(PARENT).unwrap();
        assert!(context.sampled && context.span == 0x00f0_67aa_0ba9_02b7);
        assert_eq!(context.trace_id(), "4bf92f3577b34da6a3ce929d0e0e4736");
        assert_eq!(context.to_string(), PARENT);
        assert_eq!(TraceContext::from_bytes(&context.to_bytes()), Some(context));
        let unsampled = TraceContext { sampled: false, ..context };
        assert_eq!(TraceContext::from_bytes(&unsampled.to_bytes()), Some(unsampled));
        assert_eq!(TraceContext::from_traceparent(&unsampled.to_string()), Some(unsampled));
        assert_eq!((unsampled.if_sampled(), context.if_sampled()), (None, Some(context)));
    }

    #[test]
    fn only_later_versions_may_have_additional_fields() {
        let later = format!("01{}-more", &PARENT[2..]);
        assert_eq!(TraceContext::from_traceparent(&later), TraceContext::from_traceparent(PARENT));
        assert_eq!(TraceContext::from_traceparent(&format!("{PARENT}-more")), None);
    }

    #[test]
    fn malformed_contexts_are_rejected() {
        for bad in [
            "",
            "00",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e473-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-1",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-+0f067aa0ba902b7-01",
        ] {
            assert_eq!(TraceContext::from_traceparent(bad), None, "{bad}");
        }
        assert_eq!(TraceContext::from_bytes(&[]), None);
        assert_eq!(TraceContext::from_bytes(&[0; 25]), None);
        assert_eq!(TraceContext::from_bytes(&[1; 26]), None);
    }
}
