//! Tests that unauthenticated clients cannot deny service with idle connections, random bytes, or large or slow requests.
//!
//! All traffic goes to the test's own machines over loopback, and is bounded in time and volume.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use http::Request;
use http::header::CONTENT_TYPE;
use podium_client::https::{HttpsClient, Session};
use podium_init::config::PEER_PORT;
use podium_qemu_tests::scenario::{Rig, Scenario};

use super::ALL;

pub(crate) const SCENARIOS: [Scenario; 1] =
    [("strangers cost others time, and nothing else", strangers_cost_others_time_and_nothing_else)];

/// Idle connections per port, just above the per-address limit. More would only slow the test's switch, which scans them for every frame.
const SILENT: usize = 30;
/// Number of concurrent unfinished requests.
const SLOW: usize = 20;
/// Pause between attempts, to avoid saturating the switch.
const PAUSE: Duration = Duration::from_millis(20);
/// Body size of a large request.
const BODY_BYTES: usize = 2_900_000;
/// The start of a request whose headers never end.
const POST: &str = "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nHost: localhost\r\n\
    Content-Type: application/json\r\n";
/// Request timeout.
const LIMIT: Duration = Duration::from_secs(5);

/// A thread that sends until the deadline and returns its count.
type UnauthenticatedClient = JoinHandle<anyhow::Result<usize>>;

fn strangers_cost_others_time_and_nothing_else(rig: &mut Rig) -> anyhow::Result<()> {
    let mut sent: BTreeMap<&str, usize> = BTreeMap::new();
    for (what, stranger) in rig.stays_available_under(start)? {
        let by_one = stranger.join().ok().context("a stranger has panicked")??;
        *sent.entry(what).or_default() += by_one;
    }
    println!("{sent:?}");
    // A slow client may always be displaced at one machine, but not at all of them.
    ensure!(sent.values().all(|count| *count > 0), "nobody has come so far: {sent:?}");
    Ok(())
}

/// Starts four kinds of client for each machine.
fn start(
    rig: &mut Rig,
    until: Instant,
) -> anyhow::Result<Vec<(&'static str, UnauthenticatedClient)>> {
    let mut strangers = Vec::new();
    for machine in ALL {
        let api = rig.cluster.api_address(machine);
        let peers = SocketAddrV4::new(rig.cluster.address(machine), PEER_PORT);
        let ports = [api, rig.cluster.switch().forward(0, peers)?];
        let server = HttpsClient::new(api, "127.0.0.1", &rig.cluster.fetch_ca(machine)?)?;
        let slow = server.clone();
        strangers.extend([
            ("silent connections", std::thread::spawn(move || Ok(hold(&ports, until)))),
            ("connections with random bytes", std::thread::spawn(move || babble(&ports, until))),
            ("large requests", std::thread::spawn(move || ask_much(&server, until))),
            ("slow requests", std::thread::spawn(move || Ok(ask_slowly(&slow, until)))),
        ]);
    }
    Ok(strangers)
}

/// Keeps opening and holding idle connections.
fn hold(ports: &[SocketAddr], until: Instant) -> usize {
    let (mut sent, mut held) = (0, VecDeque::new());
    while Instant::now() < until {
        for port in ports {
            if let Ok(stream) = TcpStream::connect_timeout(port, LIMIT) {
                held.push_back(stream);
                sent += 1;
            }
        }
        while held.len() > SILENT * ports.len() {
            held.pop_front();
        }
        std::thread::sleep(PAUSE);
    }
    sent
}

/// Sends random bytes, sometimes after a TLS handshake record header.
fn babble(ports: &[SocketAddr], until: Instant) -> anyhow::Result<usize> {
    let (mut sent, mut bytes) = (0, [0; 4096]);
    while Instant::now() < until {
        for port in ports {
            getrandom::fill(&mut bytes)?;
            if bytes[0] % 2 == 0 {
                // A handshake record of 4,091 bytes (RFC 8446, 5.1).
                bytes[..5].copy_from_slice(&[22, 3, 1, 0x0f, 0xfb]);
            }
            let Ok(mut stream) = TcpStream::connect_timeout(port, LIMIT) else { continue };
            stream.set_read_timeout(Some(LIMIT))?;
            // The server may read, reject or close the connection.
            let _ = stream.write_all(&bytes).and_then(|()| stream.read(&mut [0; 64]));
            sent += 1;
        }
        std::thread::sleep(PAUSE);
    }
    Ok(sent)
}

/// Sends create requests of nearly the maximum size.
fn ask_much(server: &HttpsClient, until: Instant) -> anyhow::Result<usize> {
    let request = Request::post("/api/v1/namespaces/default/configmaps")
        .header(CONTENT_TYPE, "application/json")
        .body(vec![b' '; BODY_BYTES])?;
    let mut sent = 0;
    while Instant::now() < until {
        let answer =
            server.session_within(LIMIT).and_then(|mut session| session.send(request.clone()));
        // The server may close the connection mid-body or reject the request immediately.
        if let Ok(answer) = answer {
            ensure!([401, 429].contains(&answer.status), "a stranger is answered {answer:?}");
        }
        sent += 1;
        std::thread::sleep(PAUSE);
    }
    Ok(sent)
}

/// Writes to the TLS connection, past the HTTP client.
fn write_raw(session: &mut Session, text: &str) -> std::io::Result<()> {
    session.write_all(text.as_bytes())?;
    session.flush()
}

/// Sends endless request headers, and reconnects when disconnected.
fn ask_slowly(server: &HttpsClient, until: Instant) -> usize {
    let (mut sent, mut begun) = (0, VecDeque::new());
    while Instant::now() < until {
        if begun.len() < SLOW
            && let Ok(mut session) = server.session_within(LIMIT)
            && write_raw(&mut session, POST).is_ok()
        {
            begun.push_back(session);
            sent += 1;
        }
        if let Some(mut session) = begun.pop_front()
            && write_raw(&mut session, "x-more: x\r\n").is_ok()
        {
            begun.push_back(session);
        }
        std::thread::sleep(PAUSE);
    }
    sent
}
