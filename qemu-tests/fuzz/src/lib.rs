//! Fuzz targets for Podium's parsers of untrusted input. None may panic, hang or exhaust memory.
//!
//! `make campaign ONLY=fuzz` runs them under libFuzzer in turn, and the unit test runs each briefly. Inputs that found a bug are added to
//! [`seeds`] as regression tests.
//!
//! Not covered: third-party parsers with their own fuzzing (TLS, HTTP, WebSocket, DNS), and serde-derived decoders.

mod seeds;

use std::time::Duration;

use podium_init::protocol;

/// MAC address of the DHCP client.
pub(crate) const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// A fuzz target.
pub struct Target {
    /// The name of the input format.
    pub name: &'static str,
    /// Runs the parser.
    pub read: fn(&[u8]),
    /// Returns the seed corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All fuzz targets, in campaign order.
pub const TARGETS: [Target; 21] = [
    Target { name: "object", read: podium_api::http::fuzz::object, seeds: seeds::objects },
    Target { name: "patch", read: podium_api::http::fuzz::patch, seeds: seeds::patches },
    Target { name: "address", read: podium_api::http::fuzz::address, seeds: seeds::addresses },
    Target { name: "spdy", read: podium_api::http::fuzz::spdy, seeds: seeds::spdy },
    Target { name: "page", read: podium_api::http::fuzz::page, seeds: seeds::pages },
    Target {
        name: "announcement",
        read: podium_peer::fuzz::announcement,
        seeds: seeds::announcements,
    },
    Target { name: "opening", read: podium_peer::fuzz::opening, seeds: seeds::openings },
    Target { name: "lease", read: lease, seeds: seeds::leases },
    Target { name: "time", read: time, seeds: seeds::times },
    Target { name: "manifest", read: podium_images::fuzz::manifest, seeds: seeds::manifests },
    Target { name: "layer", read: layer, seeds: seeds::layers },
    Target { name: "config", read: config, seeds: seeds::configs },
    Target { name: "request", read: request, seeds: seeds::requests },
    Target { name: "OS image", read: os_image, seeds: seeds::os_images },
    Target { name: "slots", read: podium_init::slots::fuzz, seeds: seeds::slots },
    Target { name: "firmware", read: firmware, seeds: seeds::discoveries },
    Target { name: "router", read: router, seeds: seeds::routers },
    Target { name: "path", read: path, seeds: seeds::paths },
    Target { name: "backup", read: podium_backup::fuzz::file, seeds: podium_backup::fuzz::files },
    Target { name: "file", read: file, seeds: seeds::files },
    Target {
        name: "definition",
        read: podium_api::http::fuzz::definition,
        seeds: seeds::definitions,
    },
];

/// Fuzzes network boot requests from firmware.
fn firmware(bytes: &[u8]) {
    use podium_link::pxe::{Port, answer};
    for port in [Port::Dhcp, Port::BootService] {
        let _ = answer(bytes, port, [10, 0, 0, 1].into(), 80);
    }
}

/// Fuzzes BGP messages from a router.
fn router(bytes: &[u8]) {
    let mut session = seeds::session();
    if session.receive(bytes, Duration::ZERO).is_ok() {
        let routes =
            [([192, 0, 2, 7].into(), podium_announce::bgp::PathAttributes::default())].into();
        let _ = (session.advance(&routes, Duration::from_secs(2)), session.next_wake());
    }
}

/// Fuzzes the gateway's path normalization, which must be idempotent.
fn path(bytes: &[u8]) {
    use podium_gateway::path::normal;
    if let Some(once) = std::str::from_utf8(bytes).ok().and_then(normal) {
        assert_eq!(normal(&once).as_ref(), Some(&once));
    }
}

/// Fuzzes a TFTP request, and reuses its last bytes as the next packet.
fn file(bytes: &[u8]) {
    if let Some(mut transfer) = podium_link::tftp::Transfer::requested(bytes, 1 << 20) {
        let _ = (transfer.due(), bytes.last_chunk::<4>().map(|last| transfer.receive(last)));
    }
}

fn lease(bytes: &[u8]) {
    let _ = podium_link::dhcp::message::decode(MAC, bytes);
}

/// Fuzzes an SNTP response that matches the pending request.
fn time(bytes: &[u8]) {
    let Some(number) = bytes.get(24..32).and_then(|bytes| bytes.try_into().ok()) else { return };
    let question = podium_link::sntp::SntpRequest::new(u64::from_be_bytes(number));
    let _ = question.parse_reply(bytes, Duration::from_millis(10));
}

fn layer(bytes: &[u8]) {
    // Prefer tmpfs, because disk I/O would dominate the run time.
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    podium_images::fuzz::layer(bytes, folder.expect("a folder").path());
}

fn config(bytes: &[u8]) {
    let _ = std::str::from_utf8(bytes).map(podium_init::config::decode);
}

/// Fuzzes an OS image that is uploaded for an upgrade.
fn os_image(bytes: &[u8]) {
    let _ = podium_init::os_image::Manifest::read(bytes);
}

/// Fuzzes requests from a compromised `node` to PID 1.
fn request(bytes: &[u8]) {
    let mut inbox = protocol::frame::FrameBuffer::default();
    inbox.push(bytes);
    while let Ok(Some(_)) = inbox.next::<protocol::Request>() {}
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// Generates a mutation: a position at which bytes are deleted, changed or inserted.
    fn damage() -> impl Strategy<Value = (Index, u8, u8)> {
        (any::<Index>(), 0..3_u8, any::<u8>())
    }

    proptest! {
        // Few, unguided cases, which catch only obvious crashes.
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn parsers_survive_mutated_seeds(seed: Index, damages in proptest::collection::vec(damage(), 0..4)) {
            for target in TARGETS {
                let seeds = (target.seeds)();
                let mut bytes = seed.get(&seeds).clone();
                for (place, kind, byte) in &damages {
                    let place = place.index(bytes.len() + 1);
                    match kind {
                        0 => bytes.truncate(place),
                        1 => bytes.insert(place, *byte),
                        _ => bytes.iter_mut().skip(place).take(1).for_each(|it| *it = *byte),
                    }
                }
                (target.read)(&bytes);
            }
        }
    }
}
