use podium_bootstrap::{ListedMember, LogPosition};

use super::*;
use crate::golden::check;

fn key() -> Key {
    (&ObjectKey::new(GroupResource::new("", "pods"), "default", "a")).into()
}

fn list() -> MemberList {
    let member = ListedMember { key: vec![9], votes: true };
    MemberList { at: LogPosition { term: 1, index: 300 }, members: [(5, member)].into() }
}

fn put() -> Put {
    let (key, value) = ("k".into(), vec![7].into());
    Put { key, value, create_revision: 1, mod_revision: 2, version: 3 }
}

#[test]
fn node_request_encoding_is_stable() {
    let json = || b"{}".to_vec();
    check(&WorkerRequest::Follow, b"\x00");
    check(&WorkerRequest::Get { key: key() }, b"\x01\x00\x04pods\x07default\x01a");
    let create =
        WorkerRequest::Create { group: String::new(), resource: "pods".to_owned(), object: json() };
    check(&create, b"\x02\x00\x04pods\x02{}");
    let update = WorkerRequest::Update {
        key: key(),
        subresource: Some("status".to_owned()),
        object: json().into(),
    };
    check(&update, b"\x03\x00\x04pods\x07default\x01a\x01\x06status\x02{}");
    let patch = WorkerRequest::Patch { key: key(), subresource: None, patch: json() };
    check(&patch, b"\x04\x00\x04pods\x07default\x01a\x00\x02{}");
    let delete = WorkerRequest::Delete { key: key(), uid: "u".to_owned(), grace_seconds: Some(-1) };
    check(&delete, b"\x05\x00\x04pods\x07default\x01a\x01u\x01\x01");
    check(&WorkerRequest::Certify { request: vec![1, 2] }, b"\x06\x02\x01\x02");
    check(&WorkerRequest::Members, b"\x07");
    check(&WorkerRequest::Lenders { image: "i".to_owned() }, b"\x09\x01i");
    let token = WorkerRequest::Token { account: key(), request: json() };
    check(&token, b"\x08\x00\x04pods\x07default\x01a\x02{}");
}

#[test]
fn voter_response_encoding_is_stable() {
    check(&VoterResponse::Object(Some(vec![7].into())), b"\x00\x01\x01\x07");
    check(&VoterResponse::Done { revision: 300 }, b"\x01\xac\x02");
    let (reason, message) = ("r".to_owned(), "m".to_owned());
    check(&VoterResponse::Refused { code: 404, reason, message }, b"\x02\x94\x03\x01r\x01m");
    check(&VoterResponse::Certified("pem".to_owned()), b"\x03\x03pem");
    check(&VoterResponse::Members(list()), b"\x04\x01\xac\x02\x01\x05\x01\x09\x01");
    check(&WatchMessage::Part(vec![put()]), b"\x00\x01\x01k\x01\x07\x01\x02\x03");
    check(&VoterResponse::Names(vec!["n".to_owned()]), b"\x05\x01\x01n");
    check(&WatchMessage::More(vec![Change::Delete("k".into())]), b"\x04\x01\x01\x01k");
    check(&WatchMessage::Packed(vec![7].into()), b"\x05\x01\x07");
    check(&WatchMessage::Pause { seconds: 30 }, b"\x06\x1e");
    check(&WatchMessage::Whole { revision: 300 }, b"\x01\xac\x02");
    let changes = vec![Change::Put(put()), Change::Delete("k".into())];
    let said = b"\x02\xac\x02\x02\x00\x01k\x01\x07\x01\x02\x03\x01\x01k";
    check(&WatchMessage::Changes { revision: 300, changes }, said);
    check(&WatchMessage::Members(list()), b"\x03\x01\xac\x02\x01\x05\x01\x09\x01");
}

#[test]
fn peer_node_format_matches_its_fixtures() {
    podium_formats::Format::new("peer-node", 2)
        .postcard::<WorkerRequest>("request")
        .postcard::<VoterResponse>("response")
        .postcard::<WatchMessage>("event")
        .check();
}
