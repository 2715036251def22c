//! Checks how the recorder pairs, counts and limits messages, without a cluster.

use super::recording::BYTES_MAX;
use super::tracker::Route;
use super::*;
use fulcrum_node::event::RequestId;
use fulcrum_replication::Header;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{Epoch, GroupConfiguration, LogPosition, Mutation, Operation, RequestError, WriteOp, WriteRequest};

const GROUP: GroupId = GroupId(1);

fn recorder() -> (Recorder, Instant) {
    let (recorder, began) = (Recorder::default(), Instant::now());
    recorder.begin(began);
    recorder.add_diagram(&[GROUP]);
    (recorder, began)
}

fn route(from: u64, to: u64) -> Route {
    Route { from: NodeId(from), to: NodeId(to), group: GROUP }
}

fn vote(epoch: u64) -> fulcrum_replication::Message {
    let header = Header { epoch: Epoch(epoch), ..Header::default() };
    fulcrum_replication::Message { header, body: Body::Vote { last: LogPosition::default() } }
}

fn put(key: &'static str, value: Vec<u8>) -> Operation {
    Operation::Write(vec![WriteRequest::new(None, vec![WriteOp::new(key, Mutation::put(value))])])
}

#[test]
fn a_retransmission_is_not_the_arrival_of_a_dropped_message() {
    let (recorder, began) = recorder();
    let network = Network::default();
    recorder.set_network(network.clone());
    network.partition_one_way(NodeId(1), NodeId(2));
    lock(&recorder.0).message_sent(route(1, 2), &vote(2));
    network.heal();
    lock(&recorder.0).message_sent(route(1, 2), &vote(2));
    lock(&recorder.0).message_arrived(route(1, 2), &vote(2), Epoch(2));
    let arrivals: Vec<bool> = recorder.messages(began).iter().map(|message| message.arrived.is_some()).collect();
    assert_eq!(arrivals, [false, true]);
    assert_eq!(recipients_of_losses(&recorder), ["n2"]);
}

/// The recipient of each message whose loss is recorded.
fn recipients_of_losses(recorder: &Recorder) -> Vec<Value> {
    let page = recorder.page(0);
    let losses = page["events"].as_array().unwrap().iter().filter(|event| event["type"] == "lost");
    let position = |loss: &Value| usize::try_from(loss["message"].as_u64().unwrap()).unwrap();
    losses.map(|loss| page["events"][position(loss)]["to"].clone()).collect()
}

#[test]
fn a_message_in_flight_is_lost_once_and_only_if_a_fault_drops_it() {
    let (recorder, _) = recorder();
    let network = Network::default();
    recorder.set_network(network.clone());
    for to in [2, 3, 4] {
        lock(&recorder.0).message_sent(route(1, to), &vote(2));
    }
    let killed = Faults { killed: vec![NodeId(2)], ..Faults::default() };
    recorder.set_faults(killed.clone());
    assert_eq!(recipients_of_losses(&recorder), ["n2"]);

    network.partition_one_way(NodeId(1), NodeId(3));
    recorder.set_faults(Faults { paused: vec![NodeId(4)], ..killed });
    lock(&recorder.0).request_sent(Party::Router(1), NodeId(2), GROUP, &put("k", Vec::new()));
    recorder.finish();
    assert_eq!(recipients_of_losses(&recorder), ["n2", "n3", "n2"]);
}

#[test]
fn a_response_to_a_crashed_router_and_a_proposal_without_the_store_are_lost() {
    let (recorder, _) = recorder();
    let write = put("k", Vec::new());
    lock(&recorder.0).request_sent(Party::Router(1), NodeId(1), GROUP, &write);
    lock(&recorder.0).request_arrived(NodeId(1), RequestId(1), GROUP, &write);
    recorder.record_crash(Party::Router(1));
    lock(&recorder.0).response_sent(NodeId(1), RequestId(1), &Err(RequestError::NotReady));
    recorder.set_faults(Faults { without_store: vec![NodeId(1)], ..Faults::default() });
    for node in [1, 2] {
        lock(&recorder.0).swap_sent(NodeId(node), GROUP, &GroupConfiguration::default());
    }
    assert_eq!(recipients_of_losses(&recorder), ["router1", "store"]);
}

#[test]
fn a_broadcast_has_one_lamport_time_its_arrivals_follow_and_an_old_epoch_is_rejected() {
    let (recorder, began) = recorder();
    for (from, to, epoch) in [(1, 2, 3), (1, 4, 3), (2, 3, 3), (1, 3, 2)] {
        lock(&recorder.0).message_sent(route(from, to), &vote(epoch));
        lock(&recorder.0).message_arrived(route(from, to), &vote(epoch), Epoch(3));
    }
    let fate = |message: &Message| (message.sent.lamport, message.arrived.unwrap().lamport, message.is_rejected);
    let fates: Vec<_> = recorder.messages(began).iter().map(fate).collect();
    assert_eq!(fates, [(1, 2, false), (1, 2, false), (3, 4, false), (2, 5, true)]);
}

#[test]
fn a_large_value_is_cut_and_a_request_without_a_tap_comes_from_a_client() {
    let (recorder, began) = recorder();
    lock(&recorder.0).request_arrived(NodeId(1), RequestId(1), GROUP, &put("k", vec![b'x'; 1 << 20]));
    lock(&recorder.0).request_arrived(NodeId(1), RequestId(2), GROUP, &put("item/1", Vec::new()));
    let [message] = &recorder.messages(began)[..] else { panic!("the workload's write is listed") };
    assert_eq!((message.from, message.kind), (Party::Client, Kind::Write));
    assert_eq!(message.text, format!("k = {}…", "x".repeat(32)));
}

#[test]
fn a_recording_first_omits_the_workload_and_then_ends() {
    let (recorder, _) = recorder();
    let send = |key| lock(&recorder.0).request_sent(Party::Router(1), NodeId(1), GROUP, &put(key, Vec::new()));
    let fill_half = || (0..2).for_each(|_| _ = recorder.mark_step(&"x".repeat(BYTES_MAX / 4)));
    assert!(send("item/1").is_some());
    fill_half();
    assert!(send("item/1").is_none() && send("k").is_some());
    fill_half();
    assert!(send("k").is_none());
    assert_eq!(recorder.summary()["is_full"], true);
    recorder.begin(Instant::now());
    assert_eq!(recorder.summary()["events"], 0);
}
