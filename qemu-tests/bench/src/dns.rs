//! DNS server benchmark against Unbound: the same records, pinned to one CPU, queried over loopback by dnsperf on another.

use std::fmt::Write as _;
use std::fs::File;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use podium_local_cluster::debian;
use podium_local_cluster::process::Child;

use super::Bench;
use super::comparison::{Better, Rounds, Row};
use super::statistics::processor_seconds;

/// Unbound and its less common libraries. They are unpacked, because installing them would start a service on the host.
const PACKAGES: &str =
    "unbound libevent-2.1-7 libexpat1 libnghttp2-14 libprotobuf-c1 libpython3.11";
const ROUNDS: usize = 5;
const ROUND_SECONDS: &str = "1";
const SERVICES: u32 = 10_000;
/// Ports of Podium and Unbound.
const PORTS: [u16; 2] = [25_353, 25_355];
const AUTHORITY: &str =
    "cluster.local. 5 IN SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 5";

/// Query mixes: label, query file, and the expected NXDOMAIN fraction.
const LOADS: [(&str, &str, f64); 2] = [("hits", "hits", 0.0), ("search lists", "searches", 0.75)];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let tree = debian::unpack(&bench.cache, "name-servers", &Vec::from_iter(PACKAGES.split(' ')))?;
    let tree = tree.canonicalize()?;
    let folder = tempfile::tempdir()?;
    write_files(folder.path())?;
    let (servers, mut rows) = (start(&bench.programs, &tree, folder.path())?, Vec::new());
    for (load, file, absent) in LOADS {
        let mut rates = Rounds::default();
        for _ in 0..ROUNDS {
            for ((server, port), rates) in servers.iter().zip(PORTS).zip(&mut rates) {
                rates.push(round(server, port, &folder.path().join(file), absent)?);
            }
        }
        rows.push(Row::beside(
            format!("DNS, 10,000 Services, {load}"),
            "per CPU-second",
            "Unbound",
            &rates,
            Better::Higher,
        ));
    }
    Ok(rows)
}

/// Writes the zone data and query files.
fn write_files(folder: &Path) -> anyhow::Result<()> {
    let [mut ours, mut hits, mut searches] = [const { String::new() }; 3];
    let mut records = vec![AUTHORITY.to_owned(), "cluster.local. 5 IN NS ns.invalid.".to_owned()];
    for number in 0..SERVICES {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 96, 1, 0).to_bits() + number);
        let (service, namespace) = (format!("service-{number}"), format!("team-{}", number % 100));
        let name = format!("{service}.{namespace}.svc.cluster.local.");
        writeln!(ours, "{service} {namespace} {address}")?;
        records.push(format!("{name} 5 IN A {address}"));
        records.push(format!("_web._tcp.{name} 5 IN SRV 0 100 80 {name}"));
        writeln!(hits, "{name} A")?;
        for end in ["team-0.svc.cluster.local.", "svc.cluster.local.", "cluster.local.", ""] {
            writeln!(searches, "{name}{end} A\n{name}{end} AAAA")?;
        }
    }
    let (at, [_, unbound_port]) = (folder.display(), PORTS);
    let mut unbound = format!(
        "server:\ninterface: 127.0.0.1@{unbound_port}\nnum-threads: 1\nusername: \"\"\nchroot: \"\"\ndirectory: \"{at}\"\npidfile: \"\"\n\
         use-syslog: no\nverbosity: 0\nmodule-config: \"iterator\"\nlocal-zone: \"cluster.local.\" static\n"
    );
    records.iter().try_for_each(|record| writeln!(unbound, "local-data: \"{record}\""))?;
    let names = ["services", "hits", "searches", "unbound.conf"];
    for (name, text) in names.into_iter().zip([ours, hits, searches, unbound]) {
        std::fs::write(folder.join(name), text)?;
    }
    Ok(())
}

/// Starts the servers in the order of [`PORTS`], pinned to the first CPU.
fn start(programs: &Path, tree: &Path, folder: &Path) -> anyhow::Result<Vec<Child>> {
    let libraries = ["lib", "usr/lib"].map(|it| tree.join(it).join("x86_64-linux-gnu"));
    let libraries = std::env::join_paths(libraries)?;
    let pinned = |program: PathBuf| {
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", "0"]).arg(program).env("LD_LIBRARY_PATH", &libraries);
        command
    };
    let mut ours = pinned(programs.join("serve_dns"));
    ours.envs([podium_init::heap::SETTINGS]);
    ours.arg(format!("127.0.0.1:{}", PORTS[0])).stdin(File::open(folder.join("services"))?);
    let mut unbound = pinned(tree.join("usr/sbin/unbound"));
    unbound.args(["-d", "-c"]).arg(folder.join("unbound.conf"));
    let servers = [ours, unbound].into_iter().map(Child::spawn).collect::<Result<_, _>>()?;
    PORTS.into_iter().try_for_each(wait_for_zone)?;
    Ok(servers)
}

fn wait_for_zone(port: u16) -> anyhow::Result<()> {
    const QUESTION: &[u8] =
        b"\0\x07\0\0\0\x01\0\0\0\0\0\0\x09service-0\x06team-0\x03svc\x07cluster\x05local\0\0\x01\0\x01";
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let (began, mut answer) = (Instant::now(), [0; 512]);
    while began.elapsed() < Duration::from_secs(30) {
        socket.send_to(QUESTION, (Ipv4Addr::LOCALHOST, port))?;
        if socket.recv(&mut answer).is_ok_and(|length| answer[..length].ends_with(&[10, 96, 1, 0]))
        {
            return Ok(());
        }
    }
    bail!("the DNS server on port {port} did not load its zone")
}

/// Returns responses per server CPU-second, because dnsperf may be the bottleneck.
fn round(server: &Child, port: u16, questions: &Path, absent: f64) -> anyhow::Result<f64> {
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", "1", "dnsperf", "-s", "127.0.0.1", "-p", &port.to_string()]);
    command.args(["-l", ROUND_SECONDS, "-q", "100", "-d"]).arg(questions).stdin(Stdio::null());
    let before = processor_seconds(server.id())?;
    let said = String::from_utf8(debian::run(command)?)?;
    let seconds = processor_seconds(server.id())? - before;
    let count = |label: &str| {
        said.split_once(label).and_then(|(_, it)| it.split_whitespace().next()?.parse::<f64>().ok())
    };
    let answers = count("Queries completed:").with_context(|| said.clone())?;
    let (found, denied) = (count("NOERROR").unwrap_or(0.0), count("NXDOMAIN").unwrap_or(0.0));
    let is_right = found + denied >= answers && (denied / answers - absent).abs() < 0.01;
    ensure!(is_right && seconds > 0.0, "unexpected responses from port {port}:\n{said}");
    Ok(answers / seconds)
}
