use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;

use podium_init::flight_recorder::kmsg::Reader;
use podium_uplink::machine_directory::Entry;
use tempfile::TempDir;
use tokio::io::duplex;
use tokio::task::JoinHandle;

use super::*;

fn machines(names: &[&str]) -> MachineDirectory {
    let entry = |key: &[u8]| Entry { key: key.to_vec(), ..Entry::default() };
    names.iter().map(|name| ((*name).to_owned(), entry(name.as_bytes()))).collect()
}

#[test]
fn each_machine_stores_logs_of_its_two_predecessors() {
    let mut four = machines(&["n1", "n2", "n3", "n4"]);
    let of = |name: &str, machines: &MachineDirectory| -> Vec<String> {
        replica_candidates(name, machines).take(REPLICAS).map(str::to_owned).collect()
    };
    assert_eq!(of("n1", &four), ["n2", "n3"]);
    assert_eq!(of("n3", &four), ["n4", "n1"]);
    assert_eq!(of("n4", &four), ["n1", "n2"]);
    // n4 was expelled.
    four.insert("n4".to_owned(), Entry::default());
    assert_eq!(of("n3", &four), ["n1", "n2"]);
    assert!(of("n1", &machines(&["n1"])).is_empty());
}

#[test]
fn crash_log_wire_format_is_stable() {
    let boot = Boot {
        id: "b".to_owned(),
        version: "0.2.0".to_owned(),
        kernel: "6.12".to_owned(),
        before: Some(("a".to_owned(), "panic".to_owned())),
    };
    let line = Line { at: Duration::new(3, 5), text: "hi".to_owned() };
    let records = [
        (LogMessage::Boot(boot), b"\x00\x01b\x050.2.0\x046.12\x01\x01a\x05panic".as_slice()),
        (LogMessage::Lines(vec![line]), b"\x01\x01\x03\x05\x02hi".as_slice()),
    ];
    for (records, bytes) in records {
        assert_eq!(postcard::to_stdvec(&records).expect("bytes"), bytes);
        assert_eq!(postcard::from_bytes::<LogMessage>(bytes).expect("read"), records);
    }
    let noted = [
        (LogAck::Kept { until: None }, b"\x00\x00".as_slice()),
        (LogAck::Kept { until: Some(Duration::new(3, 5)) }, b"\x00\x01\x03\x05".as_slice()),
        (LogAck::Refused { why: "no".to_owned() }, b"\x01\x02no".as_slice()),
    ];
    for (noted, bytes) in noted {
        assert_eq!(postcard::to_stdvec(&noted).expect("bytes"), bytes);
        assert_eq!(postcard::from_bytes::<LogAck>(bytes).expect("read"), noted);
    }
}

/// A fake kernel log. Each new reader receives all records from the start.
#[derive(Default)]
struct Kernel {
    records: Vec<String>,
    readers: Vec<UnixDatagram>,
}

impl Kernel {
    fn emit(&mut self, text: &str) {
        let record = format!("6,0,{},-;{text}\n", (self.records.len() + 1) * 1000);
        for reader in &self.readers {
            // The reader may be closed.
            let _ = reader.send(record.as_bytes());
        }
        self.records.push(record);
    }

    fn log(&mut self) -> KernelLog {
        let (kernel, device) = UnixDatagram::pair().expect("a pair");
        device.set_nonblocking(true).expect("set");
        for record in &self.records {
            kernel.send(record.as_bytes()).expect("sent");
        }
        self.readers.push(kernel);
        KernelLog::of(Reader::of(File::from(OwnedFd::from(device))))
    }
}

struct TestReceiver {
    folder: TempDir,
    copies: Arc<PeerLogs>,
}

impl TestReceiver {
    fn new(machines: MachineDirectory) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (_, machines) = watch::channel(machines);
        let copies =
            PeerLogs { name: "n2".to_owned(), directory: folder.path().to_owned(), machines };
        Self { folder, copies: Arc::new(copies) }
    }

    /// Starts a replication session from this machine, which lasts as long as the task.
    fn start_session(
        &self,
        machine: &'static str,
        boot: Boot,
        log: KernelLog,
    ) -> JoinHandle<Result<String, FrameError>> {
        let (here, there) = duplex(1024);
        let copies = Arc::clone(&self.copies);
        tokio::spawn(async move { drop(copies.serve(there, machine).await) });
        tokio::spawn(async move { stream_log(here, &boot, log).await })
    }

    /// Waits until the newest boot of n1 has `count` lines.
    async fn has(&self, count: usize) -> Vec<String> {
        let known = async {
            loop {
                let boots = flight_recorder::boots(&self.folder.path().join("n1"));
                let lines =
                    boots.first().map(flight_recorder::RecordedBoot::lines).unwrap_or_default();
                if lines.len() >= count {
                    return lines.into_iter().map(|line| line.text).collect();
                }
                sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(FRAME_TIMEOUT, known).await.expect("the lines come")
    }
}

fn boot(id: &str) -> Boot {
    Boot { id: id.to_owned(), ..Boot::default() }
}

#[tokio::test]
async fn lines_are_stored_once_across_reconnects() {
    let (keeper, mut kernel) = (TestReceiver::new(machines(&["n1", "n2"])), Kernel::default());
    kernel.emit("one");
    kernel.emit("two");
    let session = keeper.start_session("n1", boot("a"), kernel.log());
    assert_eq!(keeper.has(2).await, ["one", "two"]);
    kernel.emit("three");
    assert_eq!(keeper.has(3).await, ["one", "two", "three"]);
    session.abort();
    kernel.emit("four");
    let session = keeper.start_session("n1", boot("a"), kernel.log());
    kernel.emit("five");
    assert_eq!(keeper.has(5).await, ["one", "two", "three", "four", "five"]);
    session.abort();

    let mut kernel = Kernel::default();
    kernel.emit("again");
    let before = Some(("a".to_owned(), "panic: VFS".to_owned()));
    let session = keeper.start_session("n1", Boot { before, ..boot("b") }, kernel.log());
    let ended = async {
        loop {
            let boots = flight_recorder::boots(&keeper.folder.path().join("n1"));
            if let [new, old] = boots.as_slice() {
                return (new.about.boot.clone(), old.cause());
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    let ended = tokio::time::timeout(FRAME_TIMEOUT, ended).await.expect("a second boot");
    assert_eq!(ended, ("b".to_owned(), "panic: VFS".to_owned()));
    session.abort();
}

#[tokio::test]
async fn receiver_refuses_log_that_it_cannot_store() {
    let (keeper, mut kernel) = (TestReceiver::new(machines(&["n1", "n2"])), Kernel::default());
    std::fs::write(keeper.folder.path().join("n1"), "in the way").expect("a file");
    let told = keeper.start_session("n1", boot("a"), kernel.log());
    let why = told.await.expect("it ends").expect("an answer");
    assert!(why.contains("os error"), "{why}");
}

#[test]
fn peer_record_format_matches_its_fixtures() {
    podium_formats::Format::new("peer-record", 1)
        .postcard::<LogMessage>("request")
        .postcard::<LogAck>("response")
        .check();
}
