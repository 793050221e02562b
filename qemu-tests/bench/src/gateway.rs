//! Gateway benchmark against nginx: the same hosts, headers and access log, pinned to one CPU, with wrk and the backend on another.

use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;
use podium_local_cluster::process::Child;

use super::Bench;
use super::comparison::{Better, Rounds, Row};
use super::statistics::processor_seconds;

const ROUNDS: usize = 5;
const ROUND: &str = "2s";
const CONNECTIONS: &str = "64";
const BACKEND: u16 = 25_480;
/// HTTP ports of Podium and nginx. TLS uses the next port.
const PORTS: [u16; 2] = [25_482, 25_484];
/// Scheme, requested file and file size.
const LOADS: [(&str, &str, usize); 4] = [
    ("http", "small", 1 << 10),
    ("https", "small", 1 << 10),
    ("http", "large", 100 << 10),
    ("https", "large", 100 << 10),
];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let folder = tempfile::tempdir()?;
    let [_backend, proxies @ ..] = start(&bench.programs, folder.path())?;
    let mut rows = Vec::new();
    for (scheme, file, bytes) in LOADS {
        let (mut rates, mut p99) = (Rounds::default(), Rounds::default());
        for _ in 0..ROUNDS {
            for (side, proxy) in proxies.iter().enumerate() {
                let port = PORTS[side] + u16::from(scheme == "https");
                let [rate, latency] = round(proxy, &format!("{scheme}://localhost:{port}/{file}"))?;
                rates[side].push(rate);
                p99[side].push(latency);
            }
        }
        let label = format!("gateway, {} KiB, {}", bytes >> 10, scheme.to_uppercase());
        rows.push(
            Row::beside(label, "per CPU-second", "nginx", &rates, Better::Higher).with_p99(&p99),
        );
    }
    Ok(rows)
}

/// Starts one nginx process, pinned to a CPU, with this `http` block.
fn nginx(folder: &Path, processor: &str, http: &str) -> anyhow::Result<Child> {
    let (at, file) = (folder.display(), folder.join(format!("{processor}.conf")));
    let config = format!(
        "daemon off; master_process off; pid {at}/{processor}.pid; events {{ worker_connections 4096; }}
         http {{ keepalive_requests 100000000; {http} }}"
    );
    std::fs::write(&file, config)?;
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", processor, "/usr/sbin/nginx", "-e", "stderr", "-c"]).arg(file);
    Ok(Child::spawn(command)?)
}

/// Starts the backend, Podium's gateway and nginx.
fn start(programs: &Path, folder: &Path) -> anyhow::Result<[Child; 3]> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    std::fs::write(folder.join("chain"), made.cert.pem())?;
    std::fs::write(folder.join("key"), made.signing_key.serialize_pem())?;
    for (_, file, bytes) in LOADS {
        std::fs::write(folder.join(file), "x".repeat(bytes))?;
    }
    let (at, [ours, theirs]) = (folder.display(), PORTS);
    let serving = format!(
        "access_log off; open_file_cache max=8; sendfile on; server {{ listen 127.0.0.1:{BACKEND}; root {at}; }}"
    );
    let mut podium = Command::new("taskset");
    podium.args(["--cpu-list", "0"]).arg(programs.join("serve_routes"));
    podium.args([ours.to_string(), (ours + 1).to_string(), format!("127.0.0.1:{BACKEND}")]);
    podium.args([folder.join("chain"), folder.join("key")]);
    let hosts: Vec<String> = (0..999).map(|number| format!("{number}.example.org")).collect();
    let passing = format!(
        "access_log {at}/access.log combined buffer=64k;
         server_names_hash_max_size 8192; upstream web {{ server 127.0.0.1:{BACKEND}; keepalive 256; keepalive_requests 100000000; }}
         server {{ listen 127.0.0.1:{theirs}; listen 127.0.0.1:{} ssl; server_name localhost {};
           ssl_protocols TLSv1.3; ssl_certificate {at}/chain; ssl_certificate_key {at}/key;
           location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_buffers 8 16k; proxy_max_temp_file_size 0;
             proxy_set_header Connection ''; proxy_set_header Host $http_host; proxy_set_header X-Forwarded-Host $http_host;
             proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr;
             proxy_set_header X-Forwarded-Port $server_port; proxy_set_header X-Forwarded-Proto $scheme; }} }}",
        theirs + 1,
        hosts.join(" "),
    );
    let servers =
        [nginx(folder, "1", &serving)?, Child::spawn(podium)?, nginx(folder, "0", &passing)?];
    let began = Instant::now();
    for port in [BACKEND, ours + 1, theirs + 1] {
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            ensure!(began.elapsed() < Duration::from_secs(30), "nothing listens on port {port}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    Ok(servers)
}

/// Returns the requests per proxy CPU-second (the client CPU may be the bottleneck), and p99 latency in ms.
fn round(proxy: &Child, url: &str) -> anyhow::Result<[f64; 2]> {
    let mut command = Command::new("taskset");
    command.args([
        "--cpu-list",
        "1",
        "wrk",
        "--latency",
        "-t",
        "1",
        "-c",
        CONNECTIONS,
        "-d",
        ROUND,
        url,
    ]);
    command.stdin(Stdio::null());
    let before = processor_seconds(proxy.id())?;
    let said = String::from_utf8(debian::run(command)?)?;
    let seconds = processor_seconds(proxy.id())? - before;
    ensure!(!said.contains("Non-2xx") && !said.contains("Socket errors"), "{url}: {said}");
    let read = || {
        let behind = |label: &str| said.split_once(label)?.1.split_whitespace().next();
        let requests: f64 =
            said.split_once(" requests in")?.0.split_whitespace().last()?.parse().ok()?;
        let slow = behind(" 99% ")?;
        let (number, unit) = slow.split_at(slow.find(char::is_alphabetic)?);
        let (_, scale) =
            [("us", 0.001), ("ms", 1.0), ("s", 1000.0)].into_iter().find(|it| it.0 == unit)?;
        Some([requests / seconds, number.parse::<f64>().ok()? * scale])
    };
    read().with_context(|| format!("cannot parse the output of wrk: {said}"))
}
