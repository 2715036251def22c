//! A minimal client of RESP, the protocol of Redis. It pipelines commands.

use anyhow::{Result, bail, ensure};
use std::io::Write;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Minimum free space in the input buffer before a read.
const READ_BYTES: usize = 8 * 1024;

/// A reply that is not an error.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply<'a> {
    /// A simple string or a bulk string.
    Text(&'a [u8]),
    Integer(i64),
    Nil,
    /// The header of an array of this length. Each element follows as a separate reply.
    Array(usize),
}

/// A connection to one server.
pub(super) struct Connection {
    socket: TcpStream,
    output: Vec<u8>,
    input: Vec<u8>,
    /// Number of commands in `output`.
    queued: usize,
}

impl Connection {
    /// Connects to a port on 127.0.0.1.
    pub(super) async fn open(port: u16) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        Ok(Self { socket, output: Vec::new(), input: Vec::new(), queued: 0 })
    }

    /// Adds a command to the next [`Connection::exchange`].
    pub(super) fn queue(&mut self, words: &[&[u8]]) {
        encode(words, &mut self.output);
        self.queued += 1;
    }

    /// Sends all queued commands in one write, and passes each reply to `check`. An error leaves later replies unread.
    pub(super) async fn exchange(&mut self, mut check: impl FnMut(Reply<'_>) -> Result<()>) -> Result<()> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();
        self.input.clear();
        let (mut missing, mut parsed) = (std::mem::take(&mut self.queued), 0);
        while missing > 0 {
            if let Some((reply, length)) = parse(&self.input[parsed..])? {
                if let Reply::Array(elements) = reply {
                    missing += elements;
                }
                check(reply)?;
                parsed += length;
                missing -= 1;
                continue;
            }
            self.input.reserve(READ_BYTES);
            let read = self.socket.read_buf(&mut self.input).await?;
            ensure!(read > 0, "Redis closed the connection");
        }
        Ok(())
    }
}

/// Sends one command on a new connection, and returns the text of its reply. Spaces separate the command's words.
pub(super) async fn command(port: u16, line: &str) -> Result<String> {
    let mut connection = Connection::open(port).await?;
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    connection.queue(&words);
    let mut text = String::new();
    connection
        .exchange(|reply| {
            if let Reply::Text(bytes) = reply {
                text = String::from_utf8_lossy(bytes).into_owned();
            }
            Ok(())
        })
        .await?;
    Ok(text)
}

fn encode(words: &[&[u8]], output: &mut Vec<u8>) {
    // Writing to a vector cannot fail.
    let _ = write!(output, "*{}\r\n", words.len());
    for word in words {
        let _ = write!(output, "${}\r\n", word.len());
        output.extend_from_slice(word);
        output.extend_from_slice(b"\r\n");
    }
}

/// Returns the first reply in `input` and its length in bytes, or `None` if that reply is incomplete.
fn parse(input: &[u8]) -> Result<Option<(Reply<'_>, usize)>> {
    let Some(newline) = input.iter().position(|byte| *byte == b'\n') else {
        return Ok(None);
    };
    let (line, rest) = input.split_at(newline + 1);
    let reply = match line {
        [b'+', text @ .., b'\r', b'\n'] => Reply::Text(text),
        [b':', digits @ .., b'\r', b'\n'] => Reply::Integer(std::str::from_utf8(digits)?.parse()?),
        [b'*', digits @ .., b'\r', b'\n'] => Reply::Array(std::str::from_utf8(digits)?.parse()?),
        b"$-1\r\n" => Reply::Nil,
        [b'$', digits @ .., b'\r', b'\n'] => {
            let size: usize = std::str::from_utf8(digits)?.parse()?;
            let complete = rest.len() >= size + 2;
            return Ok(complete.then(|| (Reply::Text(&rest[..size]), line.len() + size + 2)));
        }
        _ => bail!("Redis replied: {}", String::from_utf8_lossy(line).trim_end()),
    };
    Ok(Some((reply, line.len())))
}

#[cfg(test)]
mod tests {
    use super::{Reply, encode, parse};

    #[test]
    fn a_command_is_an_array_of_bulk_strings() {
        let mut output = Vec::new();
        encode(&[b"GET", b"k"], &mut output);
        assert_eq!(output, b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
    }

    #[test]
    fn parses_only_the_first_reply() {
        assert_eq!(parse(b"+OK\r\n:2\r\n").unwrap(), Some((Reply::Text(b"OK"), 5)));
        assert_eq!(parse(b":2\r\n").unwrap(), Some((Reply::Integer(2), 4)));
        assert_eq!(parse(b"*2\r\n:1\r\n").unwrap(), Some((Reply::Array(2), 4)));
        assert_eq!(parse(b"$-1\r\n").unwrap(), Some((Reply::Nil, 5)));
        assert_eq!(parse(b"$3\r\na\nb\r\n+").unwrap(), Some((Reply::Text(b"a\nb"), 9)));
    }

    #[test]
    fn an_incomplete_reply_needs_more_input() {
        let reply = b"$3\r\nabc\r\n";
        for length in 0..reply.len() {
            assert_eq!(parse(&reply[..length]).unwrap(), None, "{length} bytes");
        }
    }

    #[test]
    fn an_error_reply_fails_with_its_text() {
        let error = parse(b"-MOVED 7 127.0.0.1:1\r\n").unwrap_err();
        assert!(error.to_string().contains("MOVED 7"), "{error}");
    }
}
