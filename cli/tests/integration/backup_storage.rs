//! Backups to an S3 server on loopback that gives the responses of Amazon.

use crate::support::{DevProcess, FULCRUM, text};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")];

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    archived: BTreeSet<String>,
    /// So many of the next uploads stall.
    stalls: u32,
    requests: u32,
}

impl Bucket {
    fn respond(&mut self, method: &str, target: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        self.requests += 1;
        let key = target.trim_start_matches("/bucket/").to_owned();
        let error = |status, code| (status, format!("<Error><Code>{code}</Code></Error>").into());
        match (method, target.split_once("prefix=")) {
            ("PUT", _) if self.stalls > 0 => {
                self.stalls -= 1;
                error(400, "RequestTimeout")
            }
            ("PUT", _) => {
                self.objects.insert(key, body);
                (200, Vec::new())
            }
            ("POST", _) => {
                let body = text(&body);
                let (key, _) = body.split_once("<Key>").unwrap().1.split_once('<').unwrap();
                self.objects.remove(key);
                (200, format!("<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>").into())
            }
            (_, Some((_, prefix))) => (200, self.list(&prefix.replace("%2F", "/")).into()),
            _ if self.archived.contains(&key) => error(403, "InvalidObjectState"),
            _ => self.objects.get(&key).map_or(error(404, "NoSuchKey"), |object| (200, object.clone())),
        }
    }

    fn list(&self, prefix: &str) -> String {
        let rows = self.objects.iter().filter_map(|(key, object)| match key.strip_prefix(prefix)?.split_once('/') {
            Some((name, _)) => Some(format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")),
            None => Some(format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2027-01-01T00:00:00Z</LastModified></Contents>",
                object.len()
            )),
        });
        format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(BTreeSet::from_iter(rows)))
    }
}

struct Server {
    endpoint: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl Server {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self { endpoint: format!("http://{}", listener.local_addr().unwrap()), bucket: Arc::default() };
        let bucket = server.bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let bucket = bucket.clone();
                std::thread::spawn(move || serve(&stream.unwrap(), &bucket));
            }
        });
        server
    }

    /// The server also stands for the service with the credentials of the machine.
    fn run(&self, line: &str, variables: &[(&str, &str)]) -> Output {
        let mut command = Command::new(FULCRUM);
        command.args(line.split(' ')).env_clear().envs(variables.iter().copied()).env("AWS_ALLOW_HTTP", "true");
        command.env("AWS_ENDPOINT", &self.endpoint).env("AWS_METADATA_ENDPOINT", &self.endpoint).output().unwrap()
    }
}

/// Answers one request.
fn serve(mut stream: &TcpStream, bucket: &Mutex<Bucket>) -> Option<()> {
    let mut input = BufReader::new(stream);
    let head = Vec::from_iter(input.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    input.read_exact(&mut body).ok()?;

    let mut words = head.first()?.split(' ');
    let (status, body) = bucket.lock().unwrap().respond(words.next()?, words.next()?, body);
    let headers = "connection: close\r\netag: \"1\"\r\nlast-modified: Fri, 01 Jan 2027 00:00:00 GMT";
    write!(stream, "HTTP/1.1 {status} -\r\n{headers}\r\ncontent-length: {}\r\n\r\n", body.len()).ok()?;
    stream.write_all(&body).ok()
}

#[test]
#[ignore = "slow"]
fn stalled_uploads_and_archived_backups_stop_neither_backups_nor_keep() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(folder.path());
    dev.ok(&["keyspace", "create", "orders", "--groups", "1"]);
    let server = Server::start();
    let run = |code, line: &str| {
        let output = server.run(&format!("backup {line} --router {} --deadline 20s", dev.router), &KEYS);
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        text(&output.stdout) + &text(&output.stderr)
    };

    server.bucket.lock().unwrap().stalls = 2;
    for _ in 0..3 {
        run(0, "create s3://bucket/shop/ --verify");
    }
    let mut bucket = server.bucket.lock().unwrap();
    bucket.archived = bucket.objects.keys().cloned().collect();
    drop(bucket);
    assert!(run(1, "verify s3://bucket/shop/").contains("the object is archived"));

    dev.ok(&["put", "orders", "key", "newest"]);
    assert!(run(0, "create s3://bucket/shop/ --keep 1").contains("neither counts nor removes"));
    assert_eq!(run(0, "create s3://bucket/shop/ --keep 1").matches("removed the old backup").count(), 1);

    // Backups that return from the archive count as older.
    server.bucket.lock().unwrap().archived.clear();
    run(0, "restore s3://bucket/shop/ --as orders=copy");
    assert_eq!(dev.ok(&["get", "copy", "key"]), "newest\n");
}

#[test]
fn a_profile_is_not_replaced_by_the_role_of_the_machine() {
    let server = Server::start();
    let refused = server.run("backup list s3://bucket/shop/", &[("AWS_PROFILE", "shop")]);
    assert!(refused.status.code() == Some(2) && text(&refused.stderr).contains("AWS_PROFILE is set"), "{refused:?}");
    assert_eq!(server.bucket.lock().unwrap().requests, 0);

    server.bucket.lock().unwrap().objects.insert("shop/notes".into(), Vec::new());
    let listed = server.run("backup list s3://bucket/shop/", &[("AWS_PROFILE", "shop"), KEYS[0], KEYS[1]]);
    assert!(listed.status.success(), "keys take precedence: {listed:?}");
}
