//! Tests of the authentication check: which calls it accepts, which errors rejected calls get, and when it ends running
//! calls.

use super::verbs::Requirement;
use super::*;
use crate::metrics::Metrics;
use bytes::Bytes;
use fulcrum_api::secret::TokenId;
use fulcrum_api::secret::{INTERNAL, ROOT, Secret};
use fulcrum_api::task;
use fulcrum_cluster::rights::Scope;
use fulcrum_metadata::Revision;
use fulcrum_metadata::{TokenRecord, TokenTable};
use fulcrum_os::ManualClock;
use fulcrum_types::{Now, RequestError, Right};
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::Frame;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Status};

mod store;

/// A fake service that echoes the request's body and reports the caller.
#[derive(Clone)]
struct Echo(mpsc::Sender<Option<Caller>>);

impl Service<http::Request<Body>> for Echo {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        assert!(request.headers().get("authorization").is_none(), "the service must not receive the token");
        let caller = request.extensions().get::<Caller>().cloned();
        let _ = self.0.try_send(caller);
        Box::pin(std::future::ready(Ok(http::Response::new(request.into_body()))))
    }
}

struct World {
    clock: Arc<ManualClock>,
    metrics: Metrics,
    guard: Arc<Guard>,
    root: Secret,
    internal: Secret,
    app: Secret,
    calls: mpsc::Receiver<Option<Caller>>,
    echo: Echo,
}

const APP: TokenId = TokenId(0xa);
const EXPIRES: u64 = 2_000;

fn file(folder: &Path, name: &str, text: &str) -> std::path::PathBuf {
    let path = folder.join(name);
    std::fs::write(&path, text).unwrap();
    path
}

impl World {
    fn new(required: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let secrets = [(); 3].map(|()| Secret::random().unwrap());
        let [root, internal, app] = secrets;
        let config = AuthConfig {
            required,
            root_token_file: Some(file(folder.path(), "root", &root.to_text(ROOT))),
            internal_secret_file: Some(file(folder.path(), "internal", &internal.to_text(INTERNAL))),
        };
        let clock = Arc::new(ManualClock::new(Now { wall_ms: 1_000, ..Now::default() }));
        let metrics = Metrics::new();
        let guard = Guard::open(&config, clock.clone(), &metrics).unwrap();
        let (sender, calls) = mpsc::channel(16);
        Self { clock, metrics, guard, root, internal, app, calls, echo: Echo(sender) }
    }

    /// Gives the guard a table with one token at this revision.
    fn learn(&self, revision: u64, grants: &[&str], expires_ms: Option<u64>) {
        let record = TokenRecord {
            name: "app".into(),
            hash: self.app.hash(),
            grants: grants.iter().map(|grant| grant.parse().unwrap()).collect(),
            created_ms: 0,
            expires_ms,
        };
        let mut table = TokenTable { revision: Revision(revision), ..TokenTable::default() };
        table.tokens.insert(APP, record);
        self.guard.learn(&table);
    }

    fn bearer(&self) -> String {
        format!("Bearer {}", self.app.to_text(&APP.to_string()))
    }

    async fn call(&self, authorization: Option<&str>, body: Body) -> http::Response<Body> {
        let mut request = http::Request::new(body);
        if let Some(shown) = authorization {
            request.headers_mut().insert("authorization", shown.parse().unwrap());
        }
        AuthenticationCheck::for_clients(&self.guard, self.echo.clone()).call(request).await.unwrap()
    }

    /// The error that a client receives. `None` if the call is accepted.
    async fn reported(&self, authorization: Option<&str>) -> Option<(Code, String)> {
        let response = self.call(authorization, Body::empty()).await;
        let status = Status::from_header_map(response.headers())?;
        Some((status.code(), status.message().to_owned()))
    }

    fn refused(&self, reason: &str) -> u64 {
        let families = self.metrics.registry().gather();
        let all = families.iter().flat_map(|family| family.get_metric());
        let one = all.filter(|metric| metric.get_label().iter().any(|label| label.value() == reason));
        one.map(|metric| metric.get_counter().get_value() as u64).sum()
    }
}

#[tokio::test]
async fn all_authentication_failures_return_the_same_error() {
    let world = World::new(true);
    let app = world.bearer();
    assert_eq!(
        world.reported(Some(&app)).await.map(|(code, _)| code),
        Some(Code::Unavailable),
        "no token is accepted before the first table arrives"
    );
    assert_eq!(world.refused("no_tokens_known"), 1);
    world.learn(1, &["orders:read"], Some(EXPIRES));
    assert_eq!(world.reported(Some(&app)).await, None);

    let wrong = Secret::random().unwrap();
    let digits = wrong.to_text("x").rsplit('_').next().unwrap().to_owned();
    let attempts = [
        (None, "missing"),
        (Some("Bearer".to_owned()), "malformed"),
        (Some(format!("Basic {}", &app[7..])), "malformed"),
        (Some(format!("Bearer {digits}")), "malformed"),
        (Some(format!("{app}0")), "malformed"),
        (Some(format!("Bearer {}", wrong.to_text(&APP.to_string()))), "wrong_secret"),
        (Some(format!("Bearer {}", wrong.to_text(ROOT))), "wrong_secret"),
        (Some(format!("Bearer {}", wrong.to_text("000000000000000b"))), "unknown"),
        (Some(format!("Bearer {}", world.internal.to_text(INTERNAL))), "unknown"),
    ];
    let mut reported = BTreeSet::new();
    for (shown, reason) in attempts {
        let before = world.refused(reason);
        let (code, message) = world.reported(shown.as_deref()).await.expect(reason);
        assert_eq!(code, Code::Unauthenticated);
        reported.insert(message);
        assert_eq!(world.refused(reason), before + 1, "{reason}: {shown:?}");
    }
    world.clock.advance(Duration::from_millis(EXPIRES));
    reported.insert(world.reported(Some(&app)).await.unwrap().1);
    assert_eq!(world.refused("expired"), 1);
    assert_eq!(reported.len(), 1, "the errors must not differ: {reported:?}");
}

#[tokio::test]
async fn a_caller_has_the_rights_of_its_token() {
    let mut world = World::new(true);
    world.learn(1, &["orders:read"], None);
    assert_eq!(world.reported(Some(&world.bearer())).await, None);
    let app = world.calls.recv().await.unwrap().unwrap();
    assert!(app.authorize(Right::Read, "orders").is_ok() && app.can_read("orders") && !app.can_read("users"));
    let denied = RequestError::Denied { scope: "orders".into(), right: Right::Write };
    assert_eq!(world.refused("denied"), 0, "checking what is visible must not count as a rejection");
    assert_eq!(app.authorize(Right::Write, "orders"), Err(denied));
    assert_eq!(world.refused("denied"), 1);
    assert!(app.authorize_verb(Verb::DropKeyspace, Some("orders")).is_err());
    assert_eq!(app.token(), (Some("000000000000000a".into()), "app"));

    let root = format!("Bearer {}", world.root.to_text(ROOT));
    assert_eq!(world.reported(Some(&root)).await, None);
    let root = world.calls.recv().await.unwrap().unwrap();
    assert!(Verb::ALL.iter().all(|&verb| root.authorize_verb(verb, Some("orders")).is_ok()));
}

#[test]
fn admin_in_one_keyspace_does_not_allow_cluster_actions() {
    let world = World::new(true);
    world.learn(1, &["orders:admin"], None);
    let app = world.bearer();
    let shown = guard::Credentials { authorization: Some(app.as_bytes()), peer: None, path: "/" };
    let caller = world.guard.client(&shown).unwrap();
    for verb in Verb::ALL.iter().copied().filter(|verb| verb.requirement() != Requirement::AnyReader) {
        let is_of_one_keyspace = matches!(verb.requirement(), Requirement::InKeyspace(_));
        assert_eq!(caller.authorize_verb(verb, Some("orders")).is_ok(), is_of_one_keyspace, "{verb:?}");
        assert!(caller.authorize_verb(verb, Some("users")).is_err(), "{verb:?}");
        assert!(caller.authorize_verb(verb, None).is_err(), "{verb:?}");
    }
}

#[tokio::test]
async fn a_call_without_an_optional_token_may_do_all_but_manage_tokens() {
    let mut world = World::new(false);
    for shown in [None, Some("Basic cHJveHk6c2VjcmV0"), Some("Bearer of.a.proxy")] {
        assert_eq!(world.reported(shown).await, None);
        let caller = world.calls.recv().await.unwrap().unwrap();
        assert!(caller.authorize(Right::Admin, Scope::ALL).is_ok());
        for verb in Verb::ALL {
            assert_eq!(caller.authorize_verb(*verb, None).is_err(), verb.name().starts_with("token."), "{verb:?}");
        }
    }
}

#[tokio::test]
async fn an_optional_token_is_checked() {
    let mut world = World::new(false);
    world.learn(1, &["orders:read"], None);
    let app = world.bearer();
    assert_eq!(world.reported(Some(&app)).await, None);
    assert!(world.calls.recv().await.unwrap().unwrap().authorize(Right::Write, "orders").is_err());

    world.guard.learn(&TokenTable { revision: Revision(2), ..TokenTable::default() });
    for shown in [&app, &app[..30], &app[7..]] {
        assert_eq!(world.reported(Some(shown)).await.unwrap().0, Code::Unauthenticated, "{shown}");
    }
}

#[test]
fn only_a_service_without_secrets_ignores_an_internal_secret_and_lets_anyone_manage_tokens() {
    let world = World::new(false);
    let without_secrets = Guard::open(&AuthConfig::default(), world.clock.clone(), &Metrics::new()).unwrap();
    let bearer = |secret: &Secret| Some(format!("Bearer {}", secret.to_text(INTERNAL)));
    for (shown, expected) in [
        (None, [true, true]),
        (bearer(&world.internal), [true, true]),
        (bearer(&world.app), [false, true]),
        (Some(world.bearer()), [false, false]),
    ] {
        let credentials =
            guard::Credentials { authorization: shown.as_deref().map(str::as_bytes), peer: None, path: "/" };
        assert_eq!(
            [&world.guard, &without_secrets].map(|guard| guard.service(&credentials).is_ok()),
            expected,
            "{shown:?}"
        );
    }

    let anyone = without_secrets.client(&guard::Credentials { authorization: None, peer: None, path: "/" }).unwrap();
    assert_eq!(anyone.authorize_verb(Verb::CreateToken, None), Ok(()));
}

#[test]
fn secrets_can_be_replaced_one_service_at_a_time() {
    let folder = tempfile::tempdir().unwrap();
    let [old, new] = [(); 2].map(|()| Secret::random().unwrap());
    let steps = [vec![&old], vec![&old, &new], vec![&new, &old], vec![&new]].map(|secrets| {
        let write = |id: &str| {
            let lines: Vec<String> = secrets.iter().map(|secret| secret.to_text(id)).collect();
            Some(file(folder.path(), id, &lines.join("\n")))
        };
        let config = AuthConfig { required: true, root_token_file: write(ROOT), internal_secret_file: write(INTERNAL) };
        Guard::open(&config, Arc::new(ManualClock::default()), &Metrics::new()).unwrap()
    });

    let may_call = |from: usize, to: usize| {
        let mut request = tonic::Request::new(());
        steps[from].to_show().add_to(request.metadata_mut());
        let authorization = Some(request.metadata().get("authorization").unwrap().as_bytes());
        steps[to].service(&guard::Credentials { authorization, peer: None, path: "/" }).is_ok()
    };
    for step in 0..3 {
        assert!(may_call(step, step + 1) && may_call(step + 1, step), "step {step}");
    }
    assert!(!may_call(0, 3) && !may_call(3, 0));

    for (root, expected) in [(&old, [true, true, true, false]), (&new, [false, true, true, true])] {
        let header = format!("Bearer {}", root.to_text(ROOT));
        let shown = guard::Credentials { authorization: Some(header.as_bytes()), peer: None, path: "/" };
        assert_eq!(steps.each_ref().map(|step| step.client(&shown).is_ok()), expected);
    }
}

#[tokio::test]
async fn internal_services_accept_only_the_secret_of_the_cluster() {
    let world = World::new(true);
    world.learn(1, &["*:admin"], None);
    let call = async |authorization: Option<String>| {
        let mut request = http::Request::new(Body::empty());
        if let Some(shown) = authorization {
            request.headers_mut().insert("authorization", shown.parse().unwrap());
        }
        let mut check = AuthenticationCheck::for_services(&world.guard, world.echo.clone());
        Status::from_header_map(check.call(request).await.unwrap().headers()).map(|status| status.code())
    };
    let bearer = |secret: &Secret, id: &str| Some(format!("Bearer {}", secret.to_text(id)));
    let refused = Some(Code::Unauthenticated);
    assert_eq!(call(None).await, refused);
    assert_eq!(call(Some(world.bearer())).await, refused);
    assert_eq!(call(bearer(&world.root, ROOT)).await, refused);
    assert_eq!(call(bearer(&world.internal, ROOT)).await, refused);
    assert_eq!(call(bearer(&world.internal, INTERNAL)).await, None);

    // Build the header as services do.
    let mut request = tonic::Request::new(());
    world.guard.to_show().add_to(request.metadata_mut());
    let shown = request.metadata().get("authorization").unwrap().to_str().unwrap();
    assert_eq!(call(Some(shown.to_owned())).await, None);
    assert!(!format!("{:?} {request:?}", world.guard.to_show()).contains(&shown[shown.len() - 64..]));
}

/// Opens a bidirectional stream to the echo service.
async fn stream(world: &World) -> (mpsc::Sender<Result<Frame<Bytes>, Status>>, Body) {
    let (send, frames) = mpsc::channel(4);
    let body = Body::new(http_body_util::StreamBody::new(ReceiverStream::new(frames)));
    let mut response = world.call(Some(&world.bearer()), body).await.into_body();
    send.send(Ok(Frame::data(Bytes::from_static(b"a")))).await.unwrap();
    let first = response.frame().await.unwrap().unwrap();
    assert_eq!(first.into_data().unwrap(), "a");
    (send, response)
}

async fn end(mut response: Body) -> Code {
    let waited = tokio::time::timeout(Duration::from_secs(5), response.frame());
    match waited.await.expect("the stream must end") {
        Some(Ok(frame)) => {
            Status::from_header_map(frame.trailers_ref().expect("the last frame must have trailers")).unwrap().code()
        }
        // The request stream was cancelled first, and the echo service passed that error on in its response.
        Some(Err(status)) => status.code(),
        None => panic!("the stream ended without a status"),
    }
}

#[tokio::test]
async fn streams_end_when_their_token_is_revoked() {
    let world = World::new(true);
    world.learn(1, &["orders:read"], None);
    let (send, response) = stream(&world).await;
    world.learn(2, &["orders:read"], None);
    send.send(Ok(Frame::data(Bytes::from_static(b"b")))).await.unwrap();
    let mut response = response;
    assert!(response.frame().await.unwrap().is_ok(), "a new table with the same token must not end the stream");

    world.guard.learn(&TokenTable { revision: Revision(3), ..TokenTable::default() });
    assert_eq!(end(response).await, Code::Unauthenticated);
    assert!(send.is_closed(), "the service must stop reading the stream");
    assert!(world.reported(Some(&world.bearer())).await.is_some());
    world.learn(2, &["orders:read"], None);
    assert!(world.reported(Some(&world.bearer())).await.is_some(), "an older table must not restore the token");
}

#[tokio::test]
async fn streams_end_when_the_rights_of_their_token_change() {
    let world = World::new(true);
    world.learn(1, &["orders:read"], None);
    let (_send, response) = stream(&world).await;
    world.learn(2, &["orders:write"], None);
    assert_eq!(end(response).await, Code::Unknown);
    assert_eq!(world.reported(Some(&world.bearer())).await, None, "new calls with the token must be accepted");
}

#[tokio::test]
async fn streams_end_when_their_token_expires() {
    let world = World::new(true);
    world.learn(1, &["orders:read"], Some(EXPIRES));
    let checking = task::spawn(world.guard.clone().end_expired());
    let (_send, response) = stream(&world).await;
    world.clock.advance(Duration::from_millis(EXPIRES));
    assert_eq!(end(response).await, Code::Unauthenticated);
    checking.abort();
}

#[tokio::test]
async fn a_token_is_valid_again_after_the_wall_clock_is_corrected() {
    let world = World::new(true);
    world.learn(1, &["orders:read"], Some(EXPIRES));
    let checking = task::spawn(world.guard.clone().end_expired());
    let (_send, response) = stream(&world).await;
    world.clock.set_wall(EXPIRES);
    assert_eq!(end(response).await, Code::Unauthenticated);
    assert!(world.reported(Some(&world.bearer())).await.is_some());
    world.clock.set_wall(1_000);
    let (_send, _response) = stream(&world).await;
    checking.abort();
}

/// The documentation for operators must list every operator action with the right that it needs.
#[test]
fn every_operator_action_is_documented() {
    let page = include_str!("../../../../docs/reference/security.md");
    for &verb in Verb::ALL {
        let needs = match verb.requirement() {
            Requirement::InKeyspace(right) => format!("`{right}` in the keyspace"),
            Requirement::InAll(right) => format!("`{right}` in `*`"),
            Requirement::AnyReader => "`read` in any keyspace".to_owned(),
        };
        let mut rows = page.lines().filter(|line| line.starts_with("| "));
        let row = rows.find(|line| line.contains(&format!("`{}`", verb.name())));
        let row = row.unwrap_or_else(|| panic!("{} is not in docs/reference/security.md", verb.name()));
        assert!(row.contains(&needs), "{}: {row}", verb.name());
    }
}
