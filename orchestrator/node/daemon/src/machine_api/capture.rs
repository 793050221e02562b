//! Streams a packet capture to an administrator.

use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use podium_api::Status;
use podium_init::config::PEER_PORT;
use podium_link::capture::{Capture, Filter, file_header};
use podium_link::netlink::Netlink;
use tokio::sync::{Semaphore, mpsc};

/// Each capture has a thread, and gets a copy of every packet.
static CAPTURES: Semaphore = Semaphore::const_new(4);
const API_PORT: u16 = 6443;
/// A capture of the ports that carry it would feed on itself. With short records in batches, it causes fewer packets
/// than it reports.
const OWN_PORT_SNAPSHOT_LENGTH: usize = 160;
const BATCH_INTERVAL: Duration = Duration::from_millis(500);
const BATCH_BYTES: usize = 16 << 10;
const QUEUED_BATCHES: usize = 64;

/// Builds a capture filter from the request's parameters. The API and peer ports carry the capture itself, so they are
/// ignored, or truncated if `port` selects one of them.
pub(super) fn build_filter(
    link: Option<&str>,
    host: Option<&str>,
    port: Option<u16>,
) -> Result<Filter, Status> {
    let find_index = |name: &str| {
        let link =
            Netlink::open().and_then(|mut netlink| netlink.link(name)).map_err(Status::internal)?;
        link.map(|link| link.index)
            .ok_or_else(|| Status::bad_request(format!("link: there is no link {name:?}")))
    };
    Ok(Filter {
        link: link.map(find_index).transpose()?,
        host: host
            .map(str::parse)
            .transpose()
            .map_err(|_| Status::bad_request("host: must be an IP address"))?,
        port,
        snapshot_length: matches!(port, Some(API_PORT | PEER_PORT))
            .then_some(OWN_PORT_SNAPSHOT_LENGTH),
        // These carry the capture itself.
        ignored_tcp_ports: if port.is_some() { Vec::new() } else { vec![API_PORT, PEER_PORT] },
    })
}

/// Starts a capture on its own thread, and returns it as a pcap stream. It ends after `duration` or `count` packets.
pub(super) fn start(
    filter: Filter,
    duration: Duration,
    count: u32,
) -> Result<BoxStream<'static, io::Result<Bytes>>, Status> {
    let permit = CAPTURES
        .try_acquire()
        .map_err(|_| Status::too_many_requests("too many captures are running on this machine"))?;
    let mut capture = Capture::open(filter).map_err(Status::internal)?;
    let (sender, mut receiver) = mpsc::channel(QUEUED_BATCHES);
    let run = move || {
        let _permit = permit;
        send_batches(&mut capture, duration, count, &sender);
    };
    std::thread::Builder::new().name("capture".to_owned()).spawn(run).map_err(Status::internal)?;
    let records = stream::iter([Ok(file_header())])
        .chain(stream::poll_fn(move |context| receiver.poll_recv(context)));
    Ok(records.map(|record| record.map(Bytes::from)).boxed())
}

/// Sends captured records in batches until a limit is reached, the capture fails or the client has gone. Blocks.
fn send_batches(
    capture: &mut Capture,
    duration: Duration,
    mut count: u32,
    sender: &mpsc::Sender<io::Result<Vec<u8>>>,
) {
    let started = Instant::now();
    let mut batch = Vec::new();
    let mut sent_at = started;
    let mut failure = None;
    while count > 0 && failure.is_none() && started.elapsed() < duration && !sender.is_closed() {
        match capture.receive() {
            Ok(Some(record)) => {
                count = count.saturating_sub(1);
                batch.extend(record);
            }
            Ok(None) => {}
            Err(error) => failure = Some(error),
        }
        if batch.len() >= BATCH_BYTES || (!batch.is_empty() && sent_at.elapsed() >= BATCH_INTERVAL)
        {
            // The loop ends if the client has gone.
            let _ = sender.blocking_send(Ok(std::mem::take(&mut batch)));
            sent_at = Instant::now();
        }
    }
    if !batch.is_empty() {
        let _ = sender.blocking_send(Ok(batch));
    }
    if let Some(error) = failure {
        let _ = sender.blocking_send(Err(error));
    }
}
