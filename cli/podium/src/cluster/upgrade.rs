//! `podium upgrade`: starts, monitors and rolls back OS upgrades.
//!
//! The command writes the ClusterUpgrade object and the cluster does the rest. An image file is uploaded to one machine of its
//! architecture, which verifies it and shares it with the others, bypassing the store.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use podium_client::conditions::is_ready;
use podium_client::exit::ExitReason;
use podium_client::https::HttpResponse;
use podium_image::checksum;
use podium_init::Architecture;
use serde_json::{Value, json};

use super::objects::{MACHINES, leader, text, votes};
use crate::connect::api::{self, escaped};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

mod request;
mod target;

use target::{ByArchitecture, Release};

const UPGRADES: &str = "/apis/podium.dev/v1/clusterupgrades";
const UPGRADE: &str = "/apis/podium.dev/v1/clusterupgrades/cluster";
/// Annotation that is changed to retry the same version.
const ASKED: &str = "podium.dev/asked";
/// Annotation with the digests that the last `--rollback` has requested.
const ROLLBACK_TO: &str = "podium.dev/rollback-to";
/// Read buffer size.
const PIECE_BYTES: usize = 256 * 1024;
/// An emulated machine writes an image, and reads it back, in a minute or two.
const IMAGE_LIMIT: Duration = Duration::from_secs(600);
/// How long the API may be unavailable while machines reboot.
const SILENCE_LIMIT: Duration = Duration::from_secs(600);
const LOOK: Duration = Duration::from_secs(1);

/// Options of `podium upgrade`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// OS image file, one for each CPU architecture in the cluster. Its signature is read from `FILE.sig` if that exists.
    #[arg(conflicts_with_all = ["url", "image", "apply", "back"])]
    file: Vec<PathBuf>,
    /// HTTPS URL from which machines download the image.
    #[arg(long, requires = "digest", conflicts_with_all = ["image", "apply", "back"])]
    url: Vec<String>,
    /// Digest of the image at `--url`: `sha256:…`.
    #[arg(long, requires = "url")]
    digest: Vec<String>,
    /// Registry reference of the image: `registry.example/podium:0.2.0@sha256:…`.
    #[arg(long = "reference", alias = "image", conflicts_with_all = ["apply", "back"], value_name = "REFERENCE")]
    image: Vec<String>,
    /// CPU architecture of `--url` or `--reference`. For a cluster that has several, repeat these options for each.
    #[arg(long, conflicts_with_all = ["file", "apply", "back"], hide_short_help = true)]
    arch: Vec<Architecture>,
    /// Version of the image, if its URL or reference does not contain it.
    #[arg(long, hide_short_help = true)]
    release: Option<String>,
    /// Base64 signature for `--url` or `--reference`.
    #[arg(long)]
    signature: Vec<String>,
    /// Stage the image on all machines without rebooting.
    #[arg(long)]
    stage: bool,
    /// Reboot into the staged image.
    #[arg(long = "activate", alias = "apply", conflicts_with = "back")]
    apply: bool,
    /// Roll back to the previous image.
    #[arg(long = "rollback", alias = "back")]
    back: bool,
    /// Maximum number of machines down at once. Voters always reboot one at a time.
    #[arg(long, value_name = "COUNT")]
    max_unavailable: Option<u16>,
    /// Return without waiting for completion.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    at: ClusterArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show each machine's version and the progress of an upgrade.
    Status(ClusterArgs),
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    // `status` excludes all other options, and without those nothing is changed.
    let api = match &options.command {
        Some(Command::Status(at)) => at.api(dir)?,
        None => options.at.api(dir)?,
    };
    let present = read(&api)?;
    let machines = api.items(MACHINES)?;
    let wanted = if !options.file.is_empty() {
        Some(hand_over_all(&api, &options.file, &target::fleet(machines))?)
    } else if !options.url.is_empty() || !options.image.is_empty() {
        Some(target::remote(options, &target::fleet(machines))?)
    } else if options.back {
        let fleet = target::fleet(machines);
        let releases = target::choose_rollback(present.as_ref(), &fleet)?;
        if releases.as_ref().is_some_and(|releases| target::is_run_by_all(releases, &fleet)) {
            progress::note(
                "No machine has left the previous image, so this only cancels the requested upgrade.",
            );
        }
        releases
    } else if options.apply {
        None
    } else {
        let os = |it: &Value| json!({"name": it["metadata"]["name"], "version": it["status"]["version"], "os": it["status"]["os"]});
        let value =
            json!({"upgrade": present, "machines": machines.iter().map(os).collect::<Value>()});
        return output::print_result(&value, draw(present.as_ref(), &machines));
    };
    let object = ask(present, wanted, options)?;
    if !options.stage {
        super::plan::preview_upgrade(&api, options.max_unavailable);
    }
    let generation = request::write(&api, &object)?;
    let version = text(&object, "/spec/version");
    let words = if options.no_wait {
        format!(
            "requested an upgrade to {version}; run `podium upgrade status` to see its progress"
        )
    } else {
        progress::during("upgrading the machines", || follow(&api, generation))?
    };
    let value = json!({"version": version, "staged": options.stage, "done": !options.no_wait});
    output::print_result(&value, words)
}

/// Fetches the ClusterUpgrade, if it exists.
fn read(api: &Api) -> anyhow::Result<Option<Value>> {
    let answer = api.get(UPGRADE)?;
    if answer.status == 404 { Ok(None) } else { api::json(&answer).map(Some) }
}

/// Builds the desired ClusterUpgrade. Without `wanted`, it applies or retries the requested version.
fn ask(
    present: Option<Value>,
    wanted: Option<ByArchitecture<Release>>,
    options: &Options,
) -> anyhow::Result<Value> {
    ensure!(
        present.is_some() || wanted.is_some(),
        "nothing was staged: run `podium upgrade FILE --stage` first"
    );
    let mut object = present.unwrap_or_else(|| {
        json!({"apiVersion": "podium.dev/v1", "kind": "ClusterUpgrade", "metadata": {"name": "cluster"}})
    });
    if let Some(releases) = wanted {
        target::set(&mut object["spec"], &releases);
        let digests = target::list_digests(&object["spec"]).join(",");
        object["metadata"]["annotations"][ROLLBACK_TO] =
            json!(if options.back { &digests } else { "" });
    }
    object["spec"]["apply"] = json!(!options.stage);
    if let Some(most) = options.max_unavailable {
        object["spec"]["maxUnavailable"] = json!(most);
    }
    // An explicit request retries a version that failed before.
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    object["metadata"]["annotations"][ASKED] = json!(now.to_string());
    Ok(object)
}

/// Uploads one file for each architecture, after checking that none is missing.
fn hand_over_all(
    api: &Api,
    files: &[PathBuf],
    fleet: &ByArchitecture<Vec<Value>>,
) -> anyhow::Result<ByArchitecture<Release>> {
    let mut releases = ByArchitecture::new();
    for (architecture, file) in target::files(files, fleet)? {
        let release = hand_over(api, file, &fleet[&architecture], fleet.len() > 1)?;
        releases.insert(architecture, release);
    }
    Ok(releases)
}

/// Uploads the file to one of `machines`, which verifies it and reports its version. In a mixed cluster, they may run it already.
fn hand_over(
    api: &Api,
    file: &Path,
    machines: &[Value],
    is_mixed: bool,
) -> anyhow::Result<Release> {
    let digest = format!("sha256:{}", progress::during("reading the image", || checksum(file))?);
    let mut signature = file.as_os_str().to_owned();
    signature.push(".sig");
    let signature = match std::fs::read_to_string(&signature) {
        Ok(text) => Some(text.trim().to_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(error).context(PathBuf::from(signature).display().to_string()),
    };
    let leader = leader(api).unwrap_or_default();
    let running = machines.iter().find(|it| text(it, "/status/os/running/digest") == digest);
    let version = match running.filter(|_| is_mixed) {
        Some(machine) => text(machine, "/status/os/running/version").to_owned(),
        None => {
            let name = file.display();
            let machine = choose(machines, &leader).with_context(|| {
                format!("no machine is ready to receive {name}; see `podium status`")
            })?;
            let version = progress::during(&format!("{machine} is receiving {name}"), || {
                upload(api, &machine, file, (&digest, signature.as_deref()))?;
                version_on(api, &machine, &digest)
            })?;
            progress::note(format!("{machine} has {version}"));
            version
        }
    };
    let mut image = json!({"digest": digest});
    if let Some(signature) = signature {
        image["signature"] = json!(signature);
    }
    Ok(Release { version, image })
}

/// Chooses the upload target with the least impact: a worker, or else a follower.
fn choose(machines: &[Value], leader: &str) -> Option<String> {
    let ready = machines.iter().filter(|machine| is_ready(machine));
    let ready = ready.map(|machine| (text(machine, "/metadata/name"), votes(machine)));
    ready.min_by_key(|(name, votes)| (*name == leader, *votes, *name)).map(|it| it.0.to_owned())
}

fn upload(
    api: &Api,
    machine: &str,
    file: &Path,
    (digest, signature): (&str, Option<&str>),
) -> anyhow::Result<()> {
    let mut image = File::open(file).with_context(|| file.display().to_string())?;
    let bytes = image.metadata()?.len();
    let signature = signature.map(|it| format!("&signature={}", escaped(it))).unwrap_or_default();
    let path = format!("{MACHINES}/{machine}/image?digest={digest}{signature}");
    // Lets the machine reject the upload before the body is sent.
    let headers = format!("Content-Length: {bytes}\r\nExpect: 100-continue\r\n");
    let mut session = api.begin("POST", &path, &headers, Some(IMAGE_LIMIT))?;
    let mut answer = session.answer()?;
    if answer.status == 100 {
        let mut piece = vec![0; PIECE_BYTES];
        while let length @ 1.. = image.read(&mut piece)? {
            session.send_raw(&piece[..length])?;
        }
        answer = session.answer()?;
    }
    taken(machine, &answer)
}

/// Checks the upload response. A rejection lists one reason per line.
fn taken(machine: &str, answer: &HttpResponse) -> anyhow::Result<()> {
    let status: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    let causes = status.pointer("/details/causes").and_then(Value::as_array);
    match causes.filter(|causes| answer.status == 422 && !causes.is_empty()) {
        None => api::text(answer).map(drop),
        Some(causes) => {
            let line =
                |it: &Value| format!("\n  {}: {}", text(it, "/reason"), text(it, "/message"));
            bail!("{machine} rejected the image{}", causes.iter().map(line).collect::<String>())
        }
    }
}

/// Waits until the machine reports the uploaded image's version.
fn version_on(api: &Api, machine: &str, digest: &str) -> anyhow::Result<String> {
    let version = progress::until(IMAGE_LIMIT, LOOK, || {
        let object = api.read(&format!("{MACHINES}/{machine}"))?;
        let slots = ["other", "running"].map(|slot| &object["status"]["os"][slot]);
        let slot = slots.into_iter().find(|slot| text(slot, "/digest") == digest);
        Ok(slot.map(|slot| text(slot, "/version").to_owned()))
    })?;
    let late =
        format!("timed out waiting for {machine} to report the image; see `podium logs {machine}`");
    version.ok_or_else(|| ExitReason::Late.because(late))
}

/// Prints the progress and returns the final result.
fn follow(api: &Api, generation: i64) -> anyhow::Result<String> {
    let (mut told, mut heard) = (Vec::new(), Instant::now());
    let ended = progress::until(Duration::MAX, LOOK, || match read(api) {
        Ok(Some(object)) => {
            heard = Instant::now();
            if object["status"]["observedGeneration"].as_i64() < Some(generation) {
                // The status still describes the previous request.
                return Ok(None);
            }
            let lines = steps(&object);
            lines.iter().filter(|line| !told.contains(*line)).for_each(progress::note);
            told = lines;
            end(&object, generation).transpose()
        }
        Ok(None) => bail!("the ClusterUpgrade was deleted"),
        // The API server may be the one that is rebooting.
        Err(error) if heard.elapsed() > SILENCE_LIMIT => Err(error),
        Err(_) => Ok(None),
    })?;
    ended.context("the upgrade has not finished")
}

/// Describes the number of updated machines and the pending steps.
fn steps(object: &Value) -> Vec<String> {
    let count = |pointer| object.pointer(pointer).and_then(Value::as_i64).unwrap_or_default();
    let (updated, all) = (count("/status/updated"), count("/status/machines"));
    let version = text(object, "/spec/version");
    let waits = object.pointer("/status/waitsFor").and_then(Value::as_array);
    let waits = waits.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned);
    std::iter::once(format!("{updated} of {all} machines run {version}")).chain(waits).collect()
}

/// Returns the result if this generation of the upgrade has finished.
fn end(object: &Value, generation: i64) -> Option<anyhow::Result<String>> {
    let observed = object.pointer("/status/observedGeneration").and_then(Value::as_i64);
    let conditions = object.pointer("/status/conditions").and_then(Value::as_array)?;
    let is = |kind: &str, status: &str| {
        conditions.iter().any(|it| it["type"] == kind && it["status"] == status)
    };
    if observed < Some(generation) || !is("Progressing", "False") {
        return None;
    }
    let version = text(object, "/spec/version");
    if is("Failed", "True") {
        let failed = |pointer| text(object, pointer);
        let (machine, reason) = (failed("/status/failed/machine"), failed("/status/failed/reason"));
        return Some(Err(anyhow::anyhow!(
            "{version} did not work on {machine} ({reason}); all machines run {} again",
            text(object, "/status/before/version")
        )));
    }
    let is_staged = object.pointer("/spec/apply") == Some(&json!(false));
    Some(Ok(match is_staged {
        true => format!("{version} is on all machines: podium upgrade --activate boots it"),
        false => format!("all machines run {version}"),
    }))
}

/// Renders each machine's upgrade status.
fn draw(object: Option<&Value>, machines: &[Value]) -> String {
    let mut lines = object.map(steps).unwrap_or_default();
    if !lines.is_empty() {
        lines.push(String::new());
    }
    for machine in machines {
        let os = |field: &str| text(machine, &format!("/status/os/{field}"));
        let name = text(machine, "/metadata/name");
        let version = Some(os("running/version")).filter(|version| !version.is_empty());
        let version = version.unwrap_or(text(machine, "/status/version"));
        let other = match os("other/version") {
            "" => String::new(),
            other if other == version => "another build in the other slot".to_owned(),
            other => format!("{other} in the other slot"),
        };
        let phase = match os("phase") {
            phase @ ("Fetching" | "Refused" | "Booting" | "Trying" | "FellBack") => phase,
            _ => "",
        };
        let line = format!("{name:8} {version:10} {phase:9} {other:28} {}", os("message"));
        lines.push(line.trim_end().to_owned());
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(name: &str, votes: bool, ready: &str, os: Value) -> Value {
        json!({"metadata": {"name": name}, "status": {
            "voter": votes, "version": "0.1.0", "os": os,
            "conditions": [{"type": "Ready", "status": ready}],
        }})
    }

    #[test]
    fn upload_prefers_worker_then_follower() {
        let mut machines = vec![machine("n1", true, "True", Value::Null)];
        assert_eq!(choose(&machines, "n1").as_deref(), Some("n1"), "there is no other");
        machines.push(machine("n2", true, "True", Value::Null));
        assert_eq!(choose(&machines, "n1").as_deref(), Some("n2"));
        machines.push(machine("n3", false, "Unknown", Value::Null));
        machines.push(machine("n4", false, "True", Value::Null));
        assert_eq!(choose(&machines, "n1").as_deref(), Some("n4"));
    }

    fn upgrade(progressing: &str, failed: Value) -> Value {
        let has_failed = if failed.is_null() { "False" } else { "True" };
        json!({"spec": {"version": "0.2.0", "apply": true}, "status": {
            "observedGeneration": 3, "machines": 3, "updated": 1, "waitsFor": ["n2 boots 0.2.0"],
            "before": {"version": "0.1.0"}, "failed": failed,
            "conditions": [{"type": "Progressing", "status": progressing}, {"type": "Failed", "status": has_failed}],
        }})
    }

    #[test]
    fn upgrade_status_shows_versions_and_pending_steps() {
        let running = json!({"running": {"version": "0.2.0"}, "other": {"version": "0.1.0"}, "phase": "Running"});
        let booting = json!({"running": {"version": "0.1.0"}, "other": {"version": "0.2.0"}, "phase": "Booting"});
        let machines = [
            machine("n1", true, "True", running),
            machine("n2", true, "True", booting),
            machine("n3", true, "True", Value::Null),
        ];
        let expected = "\
1 of 3 machines run 0.2.0
n2 boots 0.2.0

n1       0.2.0                0.1.0 in the other slot
n2       0.1.0      Booting   0.2.0 in the other slot
n3       0.1.0
";
        assert_eq!(draw(Some(&upgrade("True", Value::Null)), &machines), expected);
    }

    #[test]
    fn upgrade_result_requires_matching_generation() {
        let told = |object: &Value, generation| {
            let end = end(object, generation)?;
            Some(end.unwrap_or_else(|error| error.to_string()))
        };
        let over = upgrade("False", Value::Null);
        assert_eq!(told(&upgrade("True", Value::Null), 3), None);
        assert_eq!(told(&over, 4), None, "that was the one before");
        assert_eq!(told(&over, 3).as_deref(), Some("all machines run 0.2.0"));
        let failed = upgrade("False", json!({"machine": "n2", "reason": "the API is silent"}));
        let line = "0.2.0 did not work on n2 (the API is silent); all machines run 0.1.0 again";
        assert_eq!(told(&failed, 3).as_deref(), Some(line));
    }

    #[test]
    fn image_rejection_lists_one_reason_per_line() {
        let cause =
            json!({"reason": "firmware", "message": "none; podium down, then podium up --uefi"});
        let body = json!({"details": {"causes": [cause]}}).to_string().into_bytes();
        let refused = taken("n1", &HttpResponse { status: 422, body }).expect_err("refused");
        let expected =
            "n1 rejected the image\n  firmware: none; podium down, then podium up --uefi";
        assert_eq!(refused.to_string(), expected);
    }
}
