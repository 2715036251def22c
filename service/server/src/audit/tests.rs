//! Audit entries of actions that succeed, fail, are rejected, are abandoned by their client, or cannot be logged.

use super::*;
use fulcrum_os::SystemClock;
use serde_json::json;
use std::path::Path;

fn audit(file: Option<&Path>, required: bool) -> Audit {
    let config = AuditConfig { file: file.map(Into::into), required };
    Audit::open(&config, Arc::new(SystemClock)).unwrap()
}

fn audited_call(verb: Verb) -> AuditedCall {
    let mut request = Request::new(());
    request.extensions_mut().insert(Caller::anyone());
    AuditedCall::by(&request, verb, json!({"name": "orders"})).unwrap()
}

fn lines(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn unreachable_work(why: &str) -> Result<(), Status> {
    panic!("{why}")
}

#[tokio::test]
async fn an_action_is_logged_before_and_after_it_runs() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let audit = audit(Some(&path), true);
    let work = async {
        assert_eq!(lines(&path).len(), 1, "the first entry must be on disk before the action starts");
        Ok(7)
    };
    assert_eq!(audit.perform(audited_call(Verb::DropKeyspace), Ok(()), work).await.unwrap(), 7);
    let failing = async { Err::<(), _>(error_to_status(&RequestError::Overloaded)) };
    audit.perform(audited_call(Verb::DropKeyspace), Ok(()), failing).await.unwrap_err();

    let written = lines(&path);
    let reported: Vec<_> = written.iter().map(|line| (line["phase"].as_str(), line["outcome"].as_str())).collect();
    let (begin, end) = (Some("begin"), Some("end"));
    assert_eq!(reported, [(begin, None), (end, Some("done")), (begin, None), (end, Some("OVERLOADED"))]);
    assert_eq!(written[0]["call"], written[1]["call"]);
    assert_ne!(written[0]["call"], written[2]["call"]);
    assert_eq!((&written[0]["verb"], &written[0]["arguments"]["name"]), (&json!("keyspace.drop"), &json!("orders")));
    assert!(written[1]["duration_us"].is_u64() && written[1]["time_ms"].is_u64());
}

#[tokio::test]
async fn an_entry_has_no_secret_and_no_control_code() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let hostile = format!("\u{9b}2J\nfulcrum_root_{}", "5e".repeat(32));
    let call = AuditedCall { arguments: json!({"token": hostile}), ..audited_call(Verb::RevokeToken) };
    let failing = async { Err::<(), _>(error_to_status(&RequestError::Invalid { reason: hostile.clone() })) };
    audit(Some(&path), true).perform(call, Ok(()), failing).await.unwrap_err();

    let text = std::fs::read_to_string(&path).unwrap();
    assert!(!text.contains("5e5e5e5e5e") && !text.contains('\u{9b}'), "{text:?}");
    assert_eq!(lines(&path)[1]["arguments"]["token"], "\u{9b}2J\nfulcrum_root_***");
}

#[tokio::test]
async fn a_rejected_action_is_logged_once_and_not_started() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let audit = audit(Some(&path), true);
    let denied = RequestError::Denied { scope: "orders".into(), right: fulcrum_types::Right::Admin };
    let never = async { unreachable_work("a rejected action started") };
    let reported = audit.perform(audited_call(Verb::DropKeyspace), Err(denied), never).await.unwrap_err();
    assert_eq!(reported.code(), tonic::Code::PermissionDenied);
    let written = lines(&path);
    assert_eq!(written.len(), 1);
    assert_eq!((&written[0]["phase"], &written[0]["outcome"]), (&json!("refused"), &json!("PERMISSION_DENIED")));
}

#[tokio::test]
async fn a_disconnect_during_the_action_is_logged() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let audit = audit(Some(&path), true);
    let mut never_done =
        Box::pin(audit.perform(audited_call(Verb::Promote), Ok(()), std::future::pending::<Result<(), Status>>()));
    while !path.exists() || lines(&path).is_empty() {
        let _ = tokio::time::timeout(std::time::Duration::from_millis(5), &mut never_done).await;
    }
    // Keep polling for 50 ms, so that the action starts after its `begin` entry is written.
    let _ = tokio::time::timeout(std::time::Duration::from_millis(50), &mut never_done).await;
    drop(never_done);
    // Flush the audit file with a dummy entry. The writer thread works in order, so all earlier entries are on disk
    // afterwards.
    audit.write(json!({}), AuditPhase::End).await.unwrap();
    assert_eq!(lines(&path)[1]["outcome"], "abandoned");
}

#[tokio::test]
async fn a_disconnect_before_the_action_is_logged() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let audit = audit(Some(&path), true);
    let mut leaving =
        Box::pin(audit.perform(audited_call(Verb::Promote), Ok(()), std::future::pending::<Result<(), Status>>()));
    assert!(futures::poll!(&mut leaving).is_pending(), "the first entry is being written");
    drop(leaving);
    // Flush the audit file with a dummy entry. The writer thread works in order, so all earlier entries are on disk
    // afterwards.
    audit.write(json!({}), AuditPhase::End).await.unwrap();
    let written = lines(&path);
    assert_eq!((&written[0]["phase"], &written[1]["outcome"]), (&json!("begin"), &json!("abandoned")));
}

#[tokio::test]
async fn an_action_that_cannot_be_logged_is_rejected_if_the_log_is_required() {
    let full = Path::new("/dev/full");
    if !full.exists() {
        return;
    }
    let refused = audit(Some(full), true);
    let never = async { unreachable_work("an action started without its audit entry") };
    let reported = refused.perform(audited_call(Verb::DrainNode), Ok(()), never).await.unwrap_err();
    assert!(reported.message().contains("audit log"), "{reported}");
    let lenient = audit(Some(full), false);
    let done = lenient.perform(audited_call(Verb::DrainNode), Ok(()), async { Ok(1) }).await;
    assert_eq!(done.unwrap(), 1);
}

#[tokio::test]
async fn rejections_above_the_limit_are_only_counted() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let audit = audit(Some(&path), true);
    for _ in 0..150 {
        let denied = RequestError::Denied { scope: "orders".into(), right: fulcrum_types::Right::Admin };
        let never = async { unreachable_work("a rejected action started") };
        let refused = audit.perform(audited_call(Verb::DropKeyspace), Err(denied), never).await;
        refused.unwrap_err();
    }
    assert_eq!(lines(&path).len(), 100, "the first rejections must be logged");
    audit.perform(audited_call(Verb::DropKeyspace), Ok(()), async { Ok(()) }).await.unwrap();
    assert_eq!(lines(&path).len(), 102, "a permitted action must be logged after many rejections");

    tokio::time::pause();
    tokio::time::sleep(std::time::Duration::from_secs(601)).await;
    tokio::time::resume();
    // Flush the audit file with a dummy entry. The writer thread works in order, so all earlier entries are on disk
    // afterwards.
    audit.write(json!({}), AuditPhase::End).await.unwrap();
    let reported = &lines(&path)[102];
    assert_eq!((&reported["phase"], &reported["refused"]), (&json!("left_out"), &json!(50)));
}
