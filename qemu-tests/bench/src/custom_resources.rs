//! API server benchmark for custom resources, compared with a built-in kind: 0.5 KB objects, and CRDs as large as those of popular
//! operators.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::https::HttpsClient;
use podium_qemu_tests::scenario::Rig;
use serde_json::{Map, Value, json};

use super::Bench;
use super::statistics::{Table, median, spread};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const ROUNDS: usize = 5;
const CLIENTS: usize = 32;
const OBJECTS: usize = 6_400;
const DEFINITIONS: usize = 50;
/// Number of schema fields; about 200 kB with their descriptions.
const FIELDS: usize = 600;

/// Label of each result of [`round`], and whether it is compared with the first.
const ROWS: [(&str, bool); 5] = [
    ("ConfigMaps created per second, 32 clients", true),
    ("custom objects", true),
    ("custom objects with a CEL rule", true),
    ("resident kB per CRD with two fields", false),
    ("resident kB per CRD with 600 fields and 200 kB", false),
];

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let rounds = (0..ROUNDS).map(|_| round(bench)).collect::<Result<Vec<_>, _>>()?;
    let figures = |row: usize| rounds.iter().map(|it| it[row]).collect::<Vec<_>>();
    let title = "Custom resources: min / **median** / max of five rounds";
    let mut table = Table::new(title, &["", "", "relative to ConfigMaps"]);
    for (row, (words, is_compared)) in ROWS.into_iter().enumerate() {
        let ratio = median(&figures(row)) / median(&figures(0));
        let ratio = if is_compared { format!("{ratio:.2}") } else { String::new() };
        table.row(&[words.to_owned(), spread(&figures(row), 0), ratio]);
    }
    Ok(table.finish())
}

fn round(bench: &Bench) -> anyhow::Result<[f64; ROWS.len()]> {
    let mut rig = Rig::boot(&bench.native_options("bench-custom", 1)?)?;
    let (server, api) = (rig.node_process(0)?, rig.cluster.api_of(0)?);
    let kilobytes_each = |name: &str, fields: usize| {
        // The first CRD includes one-time shared costs.
        use_kind(&api, name, fields, None, 1)?;
        let before = resident(server)?;
        (0..DEFINITIONS)
            .try_for_each(|at| use_kind(&api, &format!("{name}{at}"), fields, None, 1).map(drop))?;
        anyhow::Ok((resident(server)? - before) * 1024.0 * 1.024 / DEFINITIONS as f64)
    };
    let (small, large) = (kilobytes_each("small", 0)?, kilobytes_each("large", FIELDS)?);
    let built_in = rate(&api, CLIENTS, OBJECTS, |at| {
        ("POST", CONFIG_MAPS.to_owned(), config_map(&format!("c{at}")))
    })?;
    let plain = use_kind(&api, "plain", 0, None, OBJECTS)?;
    let ruled = use_kind(&api, "ruled", 0, Some("self.size <= size(self.text)"), OBJECTS)?;
    Ok([built_in, plain, ruled, small, large])
}

/// Creates a CRD in its own group with extra unused fields, creates objects, and returns the creations per second.
fn use_kind(
    api: &HttpsClient,
    name: &str,
    fields: usize,
    rule: Option<&str>,
    objects: usize,
) -> anyhow::Result<f64> {
    let described = json!({"type": "string", "description": "words ".repeat(48)});
    let mut properties: Map<_, _> =
        (0..fields).map(|at| (format!("field{at}"), described.clone())).collect();
    properties.insert("size".to_owned(), json!({"type": "integer", "minimum": 0, "default": 1}));
    properties.insert("text".to_owned(), json!({"type": "string", "maxLength": 1000}));
    let rules: Vec<Value> = rule.iter().map(|rule| json!({"rule": rule})).collect();
    let spec =
        json!({"type": "object", "properties": properties, "x-kubernetes-validations": rules});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let definition = json!({
        "metadata": {"name": format!("gadgets.{name}.example.org")},
        "spec": {
            "group": format!("{name}.example.org"), "scope": "Namespaced", "names": {"plural": "gadgets", "kind": "Gadget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    rate(api, 1, 1, |_| ("POST", definitions.to_owned(), definition.clone()))?;
    let path = format!("/apis/{name}.example.org/v1/namespaces/default/gadgets");
    rate(api, CLIENTS.min(objects), objects, |at| {
        (
            "POST",
            path.clone(),
            json!({"metadata": {"name": format!("g{at}")}, "spec": {"text": "x".repeat(500)}}),
        )
    })
}

fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"text": "x".repeat(500)}})
}

/// Splits the requests among the clients and returns responses per second. A callback builds each request from its index.
fn rate(
    api: &HttpsClient,
    clients: usize,
    requests: usize,
    request: impl Fn(usize) -> (&'static str, String, Value) + Copy + Send,
) -> anyhow::Result<f64> {
    let sessions =
        (0..clients).map(|_| api.session_within(REQUEST_TIMEOUT)).collect::<Result<Vec<_>, _>>()?;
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

fn resident(server: u32) -> anyhow::Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{server}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix(" kB"));
    Ok(line.context("no VmRSS")?.trim().parse::<f64>()? / 1024.0)
}
