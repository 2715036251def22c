//! A minimal HTTP client for servers on this machine.
//!
//! It sends HTTP/1.0 requests, so that the end of the connection marks the end of the response.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Response {
    status: String,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn is_ok(&self) -> bool {
        self.status == "200"
    }

    fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text, ""));
        Self { status: head.split(' ').nth(1).unwrap_or_default().to_owned(), body: body.to_owned() }
    }
}

/// Sends a GET request. `within` limits connecting, each write and each read. At most `max_bytes` of the response are
/// read.
pub(crate) fn get(address: &str, path: &str, within: Duration, max_bytes: u64) -> std::io::Result<Response> {
    let address: SocketAddr = address.parse().map_err(std::io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&address, within)?;
    stream.set_read_timeout(Some(within))?;
    stream.set_write_timeout(Some(within))?;
    // Send the request in one write, because a server may respond and close the connection after the first line.
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.take(max_bytes).read_to_string(&mut response)?;
    Ok(Response::parse(&response))
}

/// Appends an encoded query to a path.
pub(crate) fn with_query(path: &str, query: &[(&str, &str)]) -> String {
    let pairs: Vec<String> =
        query.iter().map(|(name, value)| format!("{}={}", encoded(name), encoded(value))).collect();
    format!("{path}?{}", pairs.join("&"))
}

fn encoded(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    let one = |byte: u8| match plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn parses_status_and_body() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 512];
            let length = stream.read(&mut request).unwrap();
            stream.write_all(b"HTTP/1.0 503 No\r\nX: y\r\n\r\nnot yet").unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        });
        let response = get(&address, "/readyz", Duration::from_secs(5), 1000).unwrap();
        assert!(server.join().unwrap().starts_with("GET /readyz HTTP/1.0\r\n"));
        assert!(!response.is_ok());
        assert_eq!(response.body, "not yet");
        assert!(Response::parse("HTTP/1.1 200 OK\r\n\r\n").is_ok());
        assert!(!Response::parse("noise").is_ok());
    }

    #[test]
    fn encodes_a_query() {
        assert_eq!(
            with_query("/api", &[("query", "a{b=\"c\"} + 1"), ("time", "1.5")]),
            "/api?query=a%7Bb%3D%22c%22%7D%20%2B%201&time=1.5"
        );
    }
}
