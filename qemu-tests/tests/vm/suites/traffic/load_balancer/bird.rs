//! BGP interoperability test against Debian's BIRD 2 on the host's loopback.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use podium_announce::bgp::{PathAttributes, Peer, Routes, advertise_to_router};
use podium_local_cluster::process::Child;
use tokio::sync::watch;

/// ASN of the router and of its iBGP peers.
pub(super) const INNER_ASN: u32 = 64_512;
/// ASN of the IPv4 eBGP speaker.
pub(super) const OUTER_ASN: u32 = 4_200_000_000;
const LIMIT: Duration = Duration::from_secs(120);

/// A BIRD router that accepts one peer per address family.
pub(super) struct Bird {
    pub(super) port: u16,
    folder: tempfile::TempDir,
    _process: Child,
}

impl Bird {
    pub(super) fn start() -> anyhow::Result<Self> {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let session = |family: &str, address: &str, asn: u32| {
            format!(
                "protocol bgp by_{family} {{ local {address} port {port} as {INNER_ASN}; neighbor {address} as {asn};
                multihop; passive; strict bind; error wait time 1,1; {family} {{ import all; export none; }}; }}\n"
            )
        };
        let sessions = session("ipv4", "127.0.0.1", OUTER_ASN) + &session("ipv6", "::1", INNER_ASN);
        let folder = tempfile::tempdir()?;
        let config = format!("router id 192.0.2.1;\nprotocol device {{}}\n{sessions}");
        std::fs::write(folder.path().join("config"), config)?;
        let mut bird = Command::new("/usr/sbin/bird");
        bird.args(["-f", "-c", "config", "-s", "control"]).current_dir(folder.path());
        Ok(Self { port, _process: Child::spawn(bird)?, folder })
    }

    /// Waits until the route listing contains every string of `all` and no string of `none`.
    pub(super) fn wait(&self, all: &[&str], none: &[&str]) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let mut ask = Command::new("/usr/sbin/birdc");
            ask.args(["-s", "control", "show route all"]).current_dir(self.folder.path());
            let output = ask.output()?;
            let said = String::from_utf8_lossy(&output.stdout);
            let has = |word: &&str| said.contains(word);
            if output.status.success() && all.iter().all(has) && !none.iter().any(has) {
                return Ok(());
            }
            ensure!(
                began.elapsed() < LIMIT,
                "expected BIRD routes with {all:?} and without {none:?}, found\n{said}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Tests eBGP over IPv4 and iBGP over IPv6.
#[test]
fn takes_routes_of_both_families() -> anyhow::Result<()> {
    let (bird, runtime) = (Bird::start()?, tokio::runtime::Runtime::new()?);
    let path = PathAttributes { communities: vec![0xfc00_0064], last_resort: false };
    let addresses: [IpAddr; 2] = ["203.0.113.7".parse()?, "2001:db8::7".parse()?];
    let routes = watch::Sender::new(Routes::from(addresses.map(|it| (it, path.clone()))));
    let (report, reports) = std::sync::mpsc::channel();
    for (router, local_asn) in
        [(IpAddr::from(Ipv4Addr::LOCALHOST), OUTER_ASN), (Ipv6Addr::LOCALHOST.into(), INNER_ASN)]
    {
        let (address, id) = (SocketAddr::new(router, bird.port), Ipv4Addr::new(192, 0, 2, 10));
        let peer = Peer { address, asn: INNER_ASN, local_asn, id, hold_seconds: 3 };
        let report = report.clone();
        runtime
            .spawn(advertise_to_router(peer, routes.subscribe(), move |it| drop(report.send(it))));
    }
    let both = ["203.0.113.7/32", "2001:db8::7/128"];
    bird.wait(&[both[0], both[1], "as_path: 4200000000\n", "(64512,100)", "next_hop: ::1"], &[])?;
    reports.try_iter().for_each(drop);
    let ended = reports.recv_timeout(Duration::from_secs(7));
    ensure!(ended.is_err(), "a BGP session closed within two hold times: {ended:?}");
    routes.send_modify(|routes| routes.values_mut().for_each(|path| path.last_resort = true));
    bird.wait(&["4200000000 4200000000", "local_pref: 50"], &[])?;
    let told = routes.send_replace(Routes::new());
    bird.wait(&[], &both)?;
    routes.send_replace(told);
    bird.wait(&both, &[])?;
    drop(runtime);
    bird.wait(&[], &both)
}
