//! Client deadlines, from the `grpc-timeout` header.

use http::HeaderMap;
use std::time::Duration;
use tonic::Request;

const HEADER: &str = "grpc-timeout";
/// The gRPC protocol allows this many digits in a timeout.
const DIGITS_MAX: usize = 8;
/// Upper limit of the time reserved for sending the response to the client. A service reserves a tenth of the client's
/// timeout, up to this value.
const RESPONSE_RESERVE_MAX: Duration = Duration::from_millis(50);
/// Maximum deadline of any request. It also limits how long a request keeps running after its stream has broken.
pub const LONGEST_DEADLINE: Duration = Duration::from_secs(60);

/// The client's `grpc-timeout`, if the request has a valid one.
#[must_use]
pub fn asked<T>(request: &Request<T>) -> Option<Duration> {
    in_headers(request.metadata().as_ref())
}

/// The client's `grpc-timeout`, for a request that is not decoded yet.
#[must_use]
pub fn in_headers(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(super::find_header(headers, HEADER)?.to_str().ok()?)
}

/// The part of the client's timeout that a service may use, so that the response arrives in time.
#[must_use]
pub fn in_time(asked: Duration) -> Duration {
    asked - (asked / 10).min(RESPONSE_RESERVE_MAX)
}

/// Parses the gRPC wire format of a timeout: one to eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > DIGITS_MAX || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }

    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_timeouts_are_parsed_and_others_are_rejected() {
        for (text, time) in [
            ("5S", Duration::from_secs(5)),
            ("250m", Duration::from_millis(250)),
            ("99999999u", Duration::from_micros(99_999_999)),
            ("2H", Duration::from_secs(7200)),
        ] {
            assert_eq!(parse_timeout(text), Some(time));
        }
        for bad in ["", "S", "5", "5s", "-5S", "+5S", "999999999S", "5\u{e9}"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_timeout_of_a_call_is_read_from_its_header() {
        let mut request = Request::new(());
        assert_eq!(asked(&request), None);
        request.set_timeout(Duration::from_millis(250));
        assert_eq!(asked(&request), Some(Duration::from_millis(250)));
        assert_eq!(in_headers(request.metadata().as_ref()), Some(Duration::from_millis(250)));
    }

    #[test]
    fn a_tenth_of_the_timeout_up_to_50_ms_is_reserved_for_the_response() {
        assert_eq!(in_time(Duration::from_millis(100)), Duration::from_millis(90));
        assert_eq!(in_time(Duration::from_secs(5)), Duration::from_millis(4950));
        assert_eq!(in_time(Duration::ZERO), Duration::ZERO);
    }
}
