//! Tests the uploads with a local server that holds back its responses.

use super::*;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

/// It ends before the library repeats an upload, whose new connection would look like another upload.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a client for a server without TLS and credentials.
pub(super) fn client_of(listener: &TcpListener) -> AmazonS3 {
    install_default_provider();
    AmazonS3Builder::new()
        .with_bucket_name("bucket")
        .with_endpoint(format!("http://{}", listener.local_addr().unwrap()))
        .with_allow_http(true)
        .with_retry(RetryConfig { max_retries: 1, ..RetryConfig::default() })
        .with_skip_signature(true)
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true")
        .with_http_connector(ReclassifyingConnector)
        .build()
        .unwrap()
}

fn accept_upload(mut connection: TcpStream, bytes: usize) {
    let mut request = BufReader::new(&connection);
    assert!(request.by_ref().lines().any(|line| line.unwrap().is_empty()));
    request.read_exact(&mut vec![0; bytes]).unwrap();
    write!(connection, "HTTP/1.1 200 OK\r\netag: 1\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").unwrap();
}

/// Returns a prefix, and the connections that its server accepts.
fn start() -> (Prefix, mpsc::Receiver<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let prefix = Prefix::new(client_of(&listener), "bucket", Path::default()).unwrap();
    prefix.credentials_check.get_or_init(|| ());
    let (accepted, connections) = mpsc::channel();
    thread::spawn(move || listener.incoming().try_for_each(|connection| accepted.send(connection.unwrap())));
    (prefix, connections)
}

#[test]
fn the_uploads_in_flight_have_the_size_of_one_file() {
    let (prefix, connections) = start();
    for (bytes, at_once) in [(UPLOAD_BYTES_MAX / 4, 4), (UPLOAD_BYTES_MAX / 2, 2), (UPLOAD_BYTES_MAX + 1, 1)] {
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| prefix.write("file", vec![0; bytes].into()).unwrap());
            }
            for _ in 0..4 / at_once {
                let next = || connections.recv_timeout(TIMEOUT).unwrap();
                let uploads = Vec::from_iter(std::iter::repeat_with(next).take(at_once));
                assert!(connections.recv_timeout(Duration::from_millis(100)).is_err(), "{bytes} bytes each");
                uploads.into_iter().for_each(|upload| accept_upload(upload, bytes));
            }
        });
    }
}

#[test]
fn an_increment_does_not_wait_for_the_files_of_a_full_backup() {
    let (series, connections) = start();
    thread::scope(|scope| {
        scope.spawn(|| series.child("new").write("file", vec![0; UPLOAD_BYTES_MAX].into()).unwrap());
        let full = connections.recv_timeout(TIMEOUT).unwrap();
        scope.spawn(|| series.child("old").write("increment", "changes".into()).unwrap());
        let increment = connections.recv_timeout(TIMEOUT).expect("the increment begins");
        accept_upload(increment, "changes".len());
        accept_upload(full, UPLOAD_BYTES_MAX);
    });
}
