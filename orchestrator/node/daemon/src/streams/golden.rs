//! Golden bytes of `podium-streams/1`. They never change, because several versions share a cluster during an upgrade.

use podium_api::streams::{ExecRequest, LogOptions};
use podium_uplink::golden::check;

use super::wire::{ClientFrame, Pod, ServerFrame, StreamExit, StreamRequest, StreamResponse};

fn pod() -> Pod {
    Pod { namespace: "default".to_owned(), name: "a".to_owned(), uid: "u".to_owned() }
}

#[test]
fn stream_request_encoding_is_stable() {
    let options = LogOptions {
        container: "c".to_owned(),
        follow: true,
        tail_lines: Some(300),
        ..LogOptions::default()
    };
    let encoded = b"\x00\x07default\x01a\x01u\x01c\x01\x00\x00\x01\xac\x02\x00\x00";
    check(&StreamRequest::Logs { pod: pod(), options: options.into() }, encoded);
    let program = || {
        let (container, command) = ("c".to_owned(), vec!["sh".to_owned()]);
        ExecRequest { container, command, stdin: true, stdout: true, ..ExecRequest::default() }
    };
    let encoded = b"\x01\x07default\x01a\x01u\x01c\x01\x02sh\x01\x01\x00\x00";
    check(&StreamRequest::Exec { pod: pod(), program: program().into() }, encoded);
    let encoded = b"\x02\x07default\x01a\x01u\x01c\x01\x02sh\x01\x01\x00\x00";
    check(&StreamRequest::Attach { pod: pod(), program: program().into() }, encoded);
    check(&StreamRequest::Connect { pod: pod(), port: 6379 }, b"\x03\x07default\x01a\x01u\xeb\x31");
    let order = podium_api::machines::MachineCommand::KeepConfig { digest: "ab".to_owned() };
    check(
        &StreamRequest::MachineOrder { machine: "n1".to_owned(), order },
        b"\x0a\x02n1\x02\x02ab",
    );
    check(&StreamRequest::MachineAudit { machine: "n1".to_owned() }, b"\x0b\x02n1");
    let archive = podium_api::machines::ImageArchive { bytes: 300, name: Some("a".to_owned()) };
    let encoded = b"\x0c\x02n1\xac\x02\x01\x01a";
    check(&StreamRequest::MachineArchive { machine: "n1".to_owned(), archive }, encoded);
    let order = podium_api::machines::MachineCommand::UnloadImage { name: "a".to_owned() };
    check(&StreamRequest::MachineOrder { machine: "n1".to_owned(), order }, b"\x0a\x02n1\x05\x01a");
    let page = podium_api::machines::MetricsEndpoint::Names;
    check(&StreamRequest::MachineMetrics { machine: "n1".to_owned(), page }, b"\x0d\x02n1\x03");
    check(&StreamRequest::MachineBackups { machine: "n1".to_owned() }, b"\x0e\x02n1");
    check(&StreamRequest::Reach { pod: pod(), port: 6379 }, b"\x07\x07default\x01a\x01u\xeb\x31");
    let options = LogOptions { container: "c".to_owned(), ..LogOptions::default() };
    let encoded = b"\x08\x07default\x01a\x01u\x01c\0\0\0\0\0\0\x01";
    check(&StreamRequest::LogsOf { pod: pod(), options: options.into(), errors: true }, encoded);
    check(&ClientFrame::Input(vec![7]), b"\x00\x01\x07");
    check(&ClientFrame::InputEnd, b"\x01");
    check(&ClientFrame::Size { columns: 300, rows: 24 }, b"\x02\xac\x02\x18");
}

#[test]
fn stream_response_encoding_is_stable() {
    check(&StreamResponse::Open, b"\x00");
    check(&StreamResponse::Refused { code: 503, message: "m".to_owned() }, b"\x01\xf7\x03\x01m");
    let (name, digest) = ("a".to_owned(), "d".to_owned());
    let image = podium_api::machines::LoadedImage { name, digest, bytes: 7 };
    check(&StreamResponse::Loaded(vec![image]), b"\x04\x01\x01a\x01d\x07");
    check(&ServerFrame::Output(vec![7]), b"\x00\x01\x07");
    check(&ServerFrame::Errors(vec![7]), b"\x01\x01\x07");
    check(&ServerFrame::Ended(StreamExit::Complete), b"\x02\x00");
    check(&ServerFrame::Ended(StreamExit::Code(-1)), b"\x02\x01\x01");
    check(&ServerFrame::Ended(StreamExit::Failed("m".to_owned())), b"\x02\x02\x01m");
}
