//! A minimal client of PostgreSQL's protocol 3.0: trust authentication and simple queries.

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The database user.
pub(super) const USER: &str = "bench";
/// Minimum free space in the input buffer before a read.
const READ_BYTES: usize = 1024;

/// A message from the server that is not an error.
#[derive(Debug, PartialEq, Eq)]
enum Message<'a> {
    /// `ReadyForQuery`: the response is complete.
    Ready,
    /// `DataRow`, reduced to its first column. NULL counts as empty.
    Row(&'a [u8]),
    Other,
}

/// A connection to one server. It is unusable after an error.
pub(super) struct Connection {
    socket: TcpStream,
    input: Vec<u8>,
}

impl Connection {
    /// Connects to the database `postgres` at a port on 127.0.0.1.
    pub(super) async fn open(port: u16) -> Result<Self> {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        // The startup message has no type. Its first four bytes are the protocol version.
        let startup = format!("\0\x03\0\0user\0{USER}\0database\0postgres\0");
        socket.write_all(&encode(b"", &startup)).await?;
        let mut connection = Self { socket, input: Vec::new() };
        connection.receive().await?;
        Ok(connection)
    }

    /// Runs statements. Returns the first column of the last row, or an empty string if there is no row.
    pub(super) async fn query(&mut self, statements: &str) -> Result<String> {
        self.send(statements).await?;
        self.receive().await
    }

    /// Sends statements without waiting for the response.
    pub(super) async fn send(&mut self, statements: &str) -> Result<()> {
        Ok(self.socket.write_all(&encode(b"Q", statements)).await?)
    }

    /// Waits for the response to [`Connection::send`]. Returns the same as [`Connection::query`].
    pub(super) async fn receive(&mut self) -> Result<String> {
        self.input.clear();
        let (mut value, mut parsed) = (String::new(), 0);
        loop {
            if let Some((message, length)) = parse(&self.input[parsed..])? {
                match message {
                    Message::Ready => return Ok(value),
                    Message::Row(column) => value = String::from_utf8_lossy(column).into_owned(),
                    Message::Other => {}
                }
                parsed += length;
                continue;
            }
            self.input.reserve(READ_BYTES);
            let read = self.socket.read_buf(&mut self.input).await?;
            ensure!(read > 0, "PostgreSQL closed the connection");
        }
    }
}

/// Builds a message: its type, its length without the type, and the body with a terminating zero.
fn encode(kind: &[u8], body: &str) -> Vec<u8> {
    let length = (4 + body.len() as u32 + 1).to_be_bytes();
    [kind, &length[..], body.as_bytes(), &[0_u8][..]].concat()
}

/// Returns the first message in `input` and its length in bytes, or `None` if that message is incomplete.
fn parse(input: &[u8]) -> Result<Option<(Message<'_>, usize)>> {
    let Some(length) = integer_at(input, 1) else {
        return Ok(None);
    };
    ensure!(length >= 4, "PostgreSQL sent a message of length {length}");
    let end = 1 + length as usize;
    let Some(body) = input.get(5..end) else {
        return Ok(None);
    };
    let message = match input[0] {
        b'Z' => Message::Ready,
        b'D' => {
            // The number of columns takes 2 bytes. Each column starts with its length in 4 bytes, or -1 for NULL.
            let column = integer_at(body, 2).and_then(|size| body.get(6..6 + size.max(0) as usize));
            Message::Row(column.context("PostgreSQL sent a row without a column")?)
        }
        b'R' if integer_at(body, 0) != Some(0) => bail!("PostgreSQL requires a password"),
        b'E' => {
            let text = body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"M"));
            bail!("PostgreSQL replied: {}", String::from_utf8_lossy(text.unwrap_or(body)))
        }
        _ => Message::Other,
    };
    Ok(Some((message, end)))
}

fn integer_at(bytes: &[u8], at: usize) -> Option<i32> {
    let digits = bytes.get(at..)?.first_chunk::<4>()?;
    Some(i32::from_be_bytes(*digits))
}

#[cfg(test)]
mod tests {
    use super::{Message, encode, parse};

    const ROW: &[u8] = b"D\0\0\0\x0c\0\x01\0\0\0\x02-7";

    #[test]
    fn the_length_of_a_query_excludes_its_type() {
        assert_eq!(encode(b"Q", "END"), b"Q\0\0\0\x08END\0");
    }

    #[test]
    fn parses_only_the_first_message() {
        assert_eq!(parse(ROW).unwrap(), Some((Message::Row(b"-7"), 13)));
        assert_eq!(parse(b"Z\0\0\0\x05IZ").unwrap(), Some((Message::Ready, 6)));
        assert_eq!(parse(b"R\0\0\0\x08\0\0\0\0").unwrap(), Some((Message::Other, 9)));
    }

    #[test]
    fn an_incomplete_message_needs_more_input() {
        for length in 0..ROW.len() {
            assert_eq!(parse(&ROW[..length]).unwrap(), None, "{length} bytes");
        }
    }

    #[test]
    fn an_error_response_fails_with_its_text() {
        let error = parse(&encode(b"E", "SERROR\0Mno such table\0")).unwrap_err();
        assert_eq!(error.to_string(), "PostgreSQL replied: no such table");
    }
}
