//! API server throughput benchmark (`orchestrator/api/server/examples/serve`): one member on the host's disk, mutual TLS, 0.5 KB ConfigMaps
//! in JSON, and closed-loop clients with one connection each.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_client::https::HttpsClient;
use podium_local_cluster::process::Child;
use serde_json::{Value, json};

use super::Bench;
use super::statistics::{Table, median, quantile, spread};

const ROUNDS: usize = 5;
/// Just below the connection limit for administrators.
const WATCHERS: usize = 180;
const CHANGES: usize = 100;
/// Request timeout.
const LIMIT: Duration = Duration::from_secs(30);
/// Collections for the create benchmark and for the 500 listed objects.
pub(crate) const MANY: &str = "/api/v1/namespaces/default/configmaps";
const LISTED: &str = "/api/v1/namespaces/kube-public/configmaps";

/// Label and decimal places of each result of [`round`].
const ROWS: [(&str, usize); 7] = [
    ("creates per second, 1 client", 0),
    ("creates per second, 32 clients", 0),
    ("gets per second, 32 clients", 0),
    ("lists of 500 per second, 4 clients", 0),
    ("watch latency with 180 watchers, p50 ms", 1),
    ("watch latency with 180 watchers, p99 ms", 1),
    ("resident MiB with 25,000 objects", 0),
];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let folder = bench.folder.join("api");
    let (mut now, mut earlier) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        now.push(round(&bench.programs.join("examples/serve"), &folder)?);
        earlier.extend(bench.earlier_api.as_ref().map(|it| round(it, &folder)).transpose()?);
    }
    let mut table = Table::new("API: min / **median** / max of five rounds", &["", "result"]);
    for (row, (words, digits)) in ROWS.into_iter().enumerate() {
        let [now, earlier] =
            [&now, &earlier].map(|rounds| rounds.iter().map(|it| it[row]).collect::<Vec<_>>());
        table.row(&[words.to_owned(), spread(&now, digits)]);
        if !earlier.is_empty() {
            let (ratio, earlier) = (median(&now) / median(&earlier), spread(&earlier, digits));
            eprintln!("api: {words}: earlier build {earlier}; current / earlier {ratio:.2}");
        }
    }
    Ok(table.finish())
}

/// Measures a fresh server. Request counts are fixed instead of durations, so every server ends with the same number of objects.
fn round(program: &Path, folder: &Path) -> anyhow::Result<[f64; ROWS.len()]> {
    let (server, api) = start(program, folder)?;
    let create = |path: &'static str, prefix: &'static str| {
        move |number| ("POST", path.to_owned(), config_map(&format!("{prefix}-{number}")))
    };
    rate(&api, 4, 500, create(LISTED, "listed"))?;
    let alone = rate(&api, 1, 2_000, create(MANY, "alone"))?;
    let together = rate(&api, 32, 22_400, create(MANY, "together"))?;
    let gets = rate(&api, 32, 22_400, |at| ("GET", format!("{MANY}/together-{at}"), Value::Null))?;
    let lists = rate(&api, 4, 400, |_| ("GET", LISTED.to_owned(), Value::Null))?;
    let seen = watch(&api)?;
    Ok([alone, together, gets, lists, median(&seen), quantile(&seen, 0.99), resident(&server)?])
}

pub(crate) fn start(program: &Path, folder: &Path) -> anyhow::Result<(Child, HttpsClient)> {
    let _ = std::fs::remove_dir_all(folder);
    let mut command = Command::new(program);
    command.arg("0").arg(folder).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut server = Child::spawn(command).with_context(|| program.display().to_string())?;
    // The server prints its first line after it has written the file.
    BufReader::new(server.take_stdout().context("stdout is not piped")?)
        .read_line(&mut String::new())?;
    let config = std::fs::read_to_string(folder.join("kubeconfig"))?;
    let behind = |words: &str| {
        let rest = config.split_once(words).map(|(_, rest)| rest);
        rest.and_then(|rest| rest.split([',', '}', '"']).next()).context(words.to_owned())
    };
    let pem = |name: &str| {
        anyhow::Ok(String::from_utf8(STANDARD.decode(behind(&format!("{name}-data: "))?)?)?)
    };
    let (authority, certificate) = (pem("certificate-authority")?, pem("client-certificate")?);
    let address = behind("https://")?.parse()?;
    let api = HttpsClient::with_client(
        address,
        "127.0.0.1",
        &authority,
        &certificate,
        &pem("client-key")?,
    )?;
    Ok((server, api))
}

pub(crate) fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"text": "x".repeat(500)}})
}

/// Splits the requests among the clients and returns responses per second. A callback builds each request from its index.
pub(crate) fn rate(
    api: &HttpsClient,
    clients: usize,
    requests: usize,
    request: impl Fn(usize) -> (&'static str, String, Value) + Copy + Send,
) -> anyhow::Result<f64> {
    let sessions =
        (0..clients).map(|_| api.session_within(LIMIT)).collect::<Result<Vec<_>, _>>()?;
    let began = Instant::now();
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        for (client, mut session) in sessions.into_iter().enumerate() {
            running.push(scope.spawn(move || {
                for (method, path, body) in (client..requests).step_by(clients).map(request) {
                    let answer = session.request(method, &path, &body)?;
                    ensure!(answer.status < 300, "{}", String::from_utf8_lossy(&answer.body));
                }
                Ok(())
            }));
        }
        running.into_iter().try_for_each(|it| it.join().ok().context("a client has panicked")?)
    })?;
    Ok(requests as f64 / began.elapsed().as_secs_f64())
}

/// Returns the latency in milliseconds from the start of each write to its delivery to each watcher.
fn watch(api: &HttpsClient) -> anyhow::Result<Vec<f64>> {
    let list = api.get(LISTED)?.json()?;
    let from = list["metadata"]["resourceVersion"].as_str().context("a list has a revision")?;
    let path = format!("{LISTED}?watch=1&resourceVersion={from}");
    let (tell, told) = mpsc::channel();
    for _ in 0..WATCHERS {
        let mut events = api.session_within(LIMIT)?.watch(&path)?.ok().context("no watch")?;
        let tell = tell.clone();
        // The thread exits with the server.
        std::thread::spawn(move || {
            while matches!(events.next_line(), Ok(Some(_))) && tell.send(Instant::now()).is_ok() {}
        });
    }
    let (mut writer, mut delays) = (api.session_within(LIMIT)?, Vec::new());
    for change in 0..CHANGES {
        let began = Instant::now();
        writer.request("POST", LISTED, &config_map(&format!("watched-{change}")))?.json()?;
        for _ in 0..WATCHERS {
            delays.push((told.recv_timeout(LIMIT)? - began).as_secs_f64() * 1e3);
        }
    }
    Ok(delays)
}

pub(crate) fn resident(server: &Child) -> anyhow::Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.id()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix(" kB"));
    Ok(line.context("no VmRSS")?.trim().parse::<f64>()? / 1024.0)
}
