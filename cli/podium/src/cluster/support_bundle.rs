//! `podium cluster support-bundle`: collects machine logs, machine status and cluster objects into a support bundle.
//!
//! It never requests Secrets, ConfigMaps or machine configs, and keeps only the fields that are known to be safe. The
//! bundle lists anything that could not be collected.

mod redaction;

use std::fmt::Write as _;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context as _;
use clap::Args;
use podium_client::exit::ExitReason;
use podium_client::https::HttpResponse;
use serde_json::{Value, json};

use super::objects::{MACHINES, Page, PartialObject};
use crate::connect::{ClusterArgs, api};
use crate::{output, progress};

type Redaction = fn(&mut Value);

/// Names and API paths of the collected objects.
const OBJECTS: [(&str, &str, Redaction); 6] = [
    ("machines", MACHINES, redaction::system_objects),
    ("nodes", "/api/v1/nodes", redaction::system_objects),
    ("clusterupgrades", "/apis/podium.dev/v1/clusterupgrades", redaction::system_objects),
    ("leases", "/apis/coordination.k8s.io/v1/leases", redaction::user_objects),
    ("events", "/api/v1/events", redaction::user_objects),
    ("pods", "/api/v1/pods", redaction::user_objects),
];
/// The number of boots whose logs a machine keeps.
const BOOTS: i32 = 10;
#[cfg(target_os = "linux")]
const _: () = assert!(BOOTS == podium_init::flight_recorder::BOOTS as i32);

/// Options of `podium cluster support-bundle`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The file to write.
    #[arg(long, default_value = "podium-support.tar")]
    out: PathBuf,
}

/// Writes the bundle, and prints what could not be collected.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    // Fail early, instead of overwriting a useful bundle with one that has only errors.
    if let Err(error) = api.read("/api")
        && matches!(ExitReason::of(&error), ExitReason::Unreachable | ExitReason::Denied)
    {
        return Err(error);
    }
    crate::secret::refuse_overwrite(&options.out)?;
    let path = options.out.display();
    let mut file = std::fs::File::options();
    let file = file.write(true).create(true).truncate(true).mode(0o600).open(&options.out);
    let mut bundle = Bundle(tar::Builder::new(file.with_context(|| path.to_string())?));
    let missing = progress::during("collecting data from all machines", || {
        collect(&|path| api.get(path), &mut bundle)
    });
    let missing = missing.with_context(|| path.to_string())?;
    bundle.0.finish().with_context(|| path.to_string())?;
    let result = json!({"file": path.to_string(), "missing": missing.lines().collect::<Vec<_>>()});
    let summary =
        format!("{missing}{path} has the machines' logs and states, and the cluster's events");
    output::print_result(&result, summary)
}

/// Adds the cluster's objects and each machine's report and logs to the bundle. Returns one line for each item that
/// could not be collected; the bundle has these in `missing.txt`.
fn collect(
    get: &dyn Fn(&str) -> anyhow::Result<HttpResponse>,
    bundle: &mut Bundle<impl Write>,
) -> anyhow::Result<String> {
    let mut machines = Vec::new();
    let mut missing = String::new();
    for (name, path, redact) in OBJECTS {
        match fetch_redacted(get, path, redact) {
            Ok(list) => {
                if path == MACHINES {
                    machines = api::decode::<Page<PartialObject>>(&list)?.items;
                }
                bundle.add(&format!("objects/{name}.json"), &format!("{list:#}\n"))?;
            }
            Err(error) => writeln!(missing, "{name}: {error:#}")?,
        }
    }
    for machine in machines.into_iter().map(|machine| machine.metadata.name) {
        match fetch_redacted(get, &format!("{MACHINES}/{machine}/report"), redaction::urls) {
            Ok(report) => {
                bundle.add(&format!("machines/{machine}/report.json"), &format!("{report:#}\n"))?;
            }
            Err(error) => writeln!(missing, "status of {machine}: {error:#}")?,
        }
        for boot in (1 - BOOTS..=0).rev() {
            match get(&format!("{MACHINES}/{machine}/log?boot={boot}"))
                .and_then(|response| api::text(&response))
            {
                Ok(log) => bundle.add(&format!("machines/{machine}/boot{boot}.log"), &log)?,
                // There are no earlier boots.
                Err(_) if boot < 0 => break,
                Err(error) => {
                    writeln!(missing, "log of {machine}: {error:#}")?;
                    break;
                }
            }
        }
    }
    bundle.add("missing.txt", &missing)?;
    Ok(missing)
}

fn fetch_redacted(
    get: &dyn Fn(&str) -> anyhow::Result<HttpResponse>,
    path: &str,
    redact: Redaction,
) -> anyhow::Result<Value> {
    let mut value = api::json(&get(path)?)?;
    redact(&mut value);
    Ok(value)
}

/// The tar archive being written.
struct Bundle<W: Write>(tar::Builder<W>);

impl<W: Write> Bundle<W> {
    fn add(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.as_secs());
        let path = format!("podium-support/{name}");
        Ok(self.0.append_data(&mut header, path, text.as_bytes())?)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Read as _;

    use super::*;

    const SECRET: &str = "correct-horse-battery";

    /// Fake API with secrets in all the usual places. n2 is down and its logs are unavailable.
    fn answer(path: &str) -> anyhow::Result<HttpResponse> {
        let named = |name: &str| json!({"metadata": {"name": name}});
        let text = |status: u16, text: String| Ok(HttpResponse { status, body: text.into_bytes() });
        let list = |items: Value| text(200, json!({"items": items}).to_string());
        match path {
            MACHINES => list(json!([named("n1"), named("n2")])),
            "/api/v1/pods" => list(json!([{
                "metadata": {"name": "shop", "annotations": {"name": SECRET}, "labels": {"team": "blue"}},
                "spec": {"containers": [{"name": "web", "args": [SECRET], "newField": SECRET, "env": [
                    {"name": "PASSWORD", "value": SECRET}, {"name": "HOST", "valueFrom": {}},
                ]}]},
                "status": {"containerStatuses": [{"state": {"terminated": {"message": SECRET}}}]},
            }])),
            "/apis/podium.dev/v1/clusterupgrades" => {
                let url = format!("https://me:{SECRET}@example.com/podium.efi?signature={SECRET}");
                list(json!([{"spec": {"image": {"url": url}}}]))
            }
            "/api/v1/nodes" => list(
                json!([{"status": {"conditions": [{"message": format!("via http://me:{SECRET}@proxy")}]}}]),
            ),
            "/api/v1/events" => list(
                json!([{"reason": "Unhealthy", "message": SECRET}, {"reason": "FailedScheduling", "message": "0/1 nodes"}]),
            ),
            "/apis/coordination.k8s.io/v1/leases" => text(503, r#"{"message":"not now"}"#.into()),
            _ => match path.strip_prefix(MACHINES).expect("nothing else is asked for") {
                "/n1/report" => text(200, json!({"hostname": "n1"}).to_string()),
                "/n1/log?boot=0" => text(200, "[    0.1] hi\n".to_owned()),
                "/n1/log?boot=-1" => text(200, "-- how it ended: panic: VFS\n".to_owned()),
                "/n1/log?boot=-2" => text(400, r#"{"message":"2 boots are kept"}"#.to_owned()),
                rest if rest.starts_with("/n2/") => {
                    text(503, r#"{"message":"n2 cannot be reached"}"#.to_owned())
                }
                rest => panic!("{rest} is asked for"),
            },
        }
    }

    #[test]
    fn support_bundle_has_diagnostics_and_no_secrets() {
        let mut bundle = Bundle(tar::Builder::new(Vec::new()));
        let missing = collect(&answer, &mut bundle).expect("packed");
        let bytes = bundle.0.into_inner().expect("whole");
        let found = bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes());
        assert!(!found, "{}", String::from_utf8_lossy(&bytes));
        let mut archive = tar::Archive::new(bytes.as_slice());
        let mut files = BTreeMap::new();
        for entry in archive.entries().expect("entries") {
            let mut entry = entry.expect("an entry");
            let path = entry.path().expect("a path").display().to_string();
            let mut text = String::new();
            entry.read_to_string(&mut text).expect("text");
            files.insert(path.replace("podium-support/", ""), text);
        }
        let names: Vec<&str> = files.keys().map(String::as_str).collect();
        let expected = [
            "machines/n1/boot-1.log",
            "machines/n1/boot0.log",
            "machines/n1/report.json",
            "missing.txt",
            "objects/clusterupgrades.json",
            "objects/events.json",
            "objects/machines.json",
            "objects/nodes.json",
            "objects/pods.json",
        ];
        assert_eq!(names, expected);
        for (file, words) in [
            ("machines/n1/boot-1.log", "panic: VFS"),
            ("objects/pods.json", "PASSWORD"),
            ("objects/pods.json", "blue"),
            ("objects/events.json", "0/1 nodes"),
            ("objects/clusterupgrades.json", "\"https://example.com/podium.efi\""),
        ] {
            assert!(files[file].contains(words), "{words} in {}", files[file]);
        }
        assert_eq!(files["missing.txt"], missing);
        let expected = "leases: not now\nstatus of n2: n2 cannot be reached\nlog of n2: n2 cannot be reached\n";
        assert_eq!(missing, expected);
    }
}
