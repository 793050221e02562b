//! Who has no certificate and no token: connections that say nothing, bytes that mean nothing, requests that are large or never end.
//!
//! All of it goes to machines of this rig, over the loopback, and has an end in time and number.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::https::HttpsClient;
use podium_init::config::PEER_PORT;
use podium_qemu_tests::scenario::{Rig, Scenario};

use super::ALL;

pub(crate) const SCENARIOS: [Scenario; 1] =
    [("strangers cost others time, and nothing else", strangers_cost_others_time_and_nothing_else)];

/// Connections that a stranger holds open at each port, without a word: more than an address may have there. Those above are closed
/// by the machine, and cost only the rig, whose switch looks at each of them for every frame.
const SILENT: usize = 30;
/// Requests that a stranger has begun and does not end.
const SLOW: usize = 20;
/// How often a second a stranger comes again: the rig's switch has other things to do, too.
const PAUSE: Duration = Duration::from_millis(20);
/// What a large request holds.
const BODY_BYTES: usize = 2_900_000;
/// How each of their requests begins.
const POST: &str = "POST /api/v1/namespaces/default/configmaps HTTP/1.1\r\nHost: localhost\r\n\
    Content-Type: application/json\r\n";
/// No answer is waited for longer.
const LIMIT: Duration = Duration::from_secs(5);

/// One who sends until the time has come, and how often it did.
type UnauthenticatedClient = JoinHandle<anyhow::Result<usize>>;

fn strangers_cost_others_time_and_nothing_else(rig: &mut Rig) -> anyhow::Result<()> {
    let mut sent: BTreeMap<&str, usize> = BTreeMap::new();
    for (what, stranger) in rig.harms_nobody(start)? {
        let by_one = stranger.join().ok().context("a stranger has panicked")??;
        *sent.entry(what).or_default() += by_one;
    }
    println!("{sent:?}");
    // Who is slow may lose its place at one machine each time, not at all of them.
    ensure!(sent.values().all(|count| *count > 0), "nobody has come so far: {sent:?}");
    Ok(())
}

/// Four at each machine.
fn start(
    rig: &mut Rig,
    until: Instant,
) -> anyhow::Result<Vec<(&'static str, UnauthenticatedClient)>> {
    let mut strangers = Vec::new();
    for machine in ALL {
        let api = rig.cluster.api_address(machine);
        let peers = SocketAddrV4::new(rig.cluster.address(machine), PEER_PORT);
        let ports = [api, rig.cluster.switch().forward(0, peers)?];
        let server = HttpsClient::new(api, "127.0.0.1", &rig.cluster.authority_of(machine)?)?;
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

/// Holds connections without a word; what is closed is opened again.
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

/// Sends bytes that mean nothing, some of them after the first bytes of a TLS handshake.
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
            // Whether it is read, refused or cut off is the machine's affair.
            let _ = stream.write_all(&bytes).and_then(|()| stream.read(&mut [0; 64]));
            sent += 1;
        }
        std::thread::sleep(PAUSE);
    }
    Ok(sent)
}

/// Asks for objects to be made that are as large as they may be.
fn ask_much(server: &HttpsClient, until: Instant) -> anyhow::Result<usize> {
    let mut request = format!("{POST}Content-Length: {BODY_BYTES}\r\n\r\n").into_bytes();
    request.resize(request.len() + BODY_BYTES, b' ');
    let mut sent = 0;
    while Instant::now() < until {
        let answer = server.session_within(LIMIT).and_then(|mut session| {
            session.say(&request)?;
            session.answer()
        });
        // Closed in the middle of the body, or refused at once: both are right.
        if let Ok(answer) = answer {
            ensure!([401, 429].contains(&answer.status), "a stranger is answered {answer:?}");
        }
        sent += 1;
        std::thread::sleep(PAUSE);
    }
    Ok(sent)
}

/// Begins requests whose heads never end; one that is cut off is begun again.
fn ask_slowly(server: &HttpsClient, until: Instant) -> usize {
    let (mut sent, mut begun) = (0, VecDeque::new());
    while Instant::now() < until {
        if begun.len() < SLOW
            && let Ok(mut session) = server.session_within(LIMIT)
            && session.say(POST.as_bytes()).is_ok()
        {
            begun.push_back(session);
            sent += 1;
        }
        if let Some(mut session) = begun.pop_front()
            && session.say(b"x-more: x\r\n").is_ok()
        {
            begun.push_back(session);
        }
        std::thread::sleep(PAUSE);
    }
    sent
}
