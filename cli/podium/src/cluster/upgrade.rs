//! `podium upgrade`: starts, monitors and rolls back OS upgrades.
//!
//! The command writes the ClusterUpgrade object and the cluster does the rest. An image file is uploaded to one machine
//! of its architecture, which verifies it and shares it with the others, bypassing the store.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use podium_client::exit::ExitReason;
use podium_client::https::HttpResponse;
use podium_image::checksum;
use podium_init::Architecture;
use podium_types::ClusterUpgrade;
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::{MACHINES, Machine, find_leader};
use crate::connect::api::{self, escaped};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

mod request;
mod target;

use target::{ByArchitecture, Image, Release, UpgradeReleases};

const UPGRADES: &str = "/apis/podium.dev/v1/clusterupgrades";
const UPGRADE: &str = "/apis/podium.dev/v1/clusterupgrades/cluster";
/// Annotation that is changed to retry the same version.
const ASKED: &str = "podium.dev/asked";
/// Annotation with the digests that the last `--rollback` has requested.
const ROLLBACK_TO: &str = "podium.dev/rollback-to";
/// An emulated machine writes an image, and reads it back, in a minute or two.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the API may be unavailable while machines reboot.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
    cluster: ClusterArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show each machine's version and the progress of an upgrade.
    Status(ClusterArgs),
}

/// The Status with which a machine rejects an image.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Rejection {
    details: RejectionDetails,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RejectionDetails {
    causes: Vec<Cause>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Cause {
    reason: String,
    message: String,
}

/// Requests the upgrade, rollback or activation that the options select, and follows it. Without any, prints the
/// status.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    // `status` excludes all other options, and without those nothing is changed.
    let api = match &options.command {
        Some(Command::Status(cluster)) => cluster.api(dir)?,
        None => options.cluster.api(dir)?,
    };
    let current = read(&api)?;
    let machine_objects = api.items(MACHINES)?;
    let machines = api::decode_all(&machine_objects)?;
    let releases = if !options.file.is_empty() {
        Some(upload_all(&api, &options.file, &target::group_by_architecture(machines))?)
    } else if !options.url.is_empty() || !options.image.is_empty() {
        Some(target::assign_remote(options, &target::group_by_architecture(machines))?)
    } else if options.back {
        let fleet = target::group_by_architecture(machines);
        let recorded = current.as_ref().map(api::decode).transpose()?;
        let releases = target::choose_rollback(&recorded.unwrap_or_default(), &fleet)?;
        if releases.as_ref().is_some_and(|releases| target::is_run_by_all(releases, &fleet)) {
            progress::note(
                "No machine has left the previous image, so this only cancels the requested upgrade.",
            );
        }
        releases
    } else if options.apply {
        None
    } else {
        return print_status(current.as_ref(), &machine_objects, &machines);
    };
    let upgrade = build_request(current, releases, options)?;
    let version = api::decode::<UpgradeReleases>(&upgrade)?.spec.version;
    if !options.stage {
        super::plan::preview_upgrade(&api, options.max_unavailable);
    }
    let generation = request::write(&api, &upgrade)?;
    let summary = if options.no_wait {
        format!(
            "requested an upgrade to {version}; run `podium upgrade status` to see its progress"
        )
    } else {
        progress::during("upgrading the machines", || follow(&api, generation))?
    };
    let result = json!({"version": version, "staged": options.stage, "done": !options.no_wait});
    output::print_result(&result, summary)
}

/// Structured output has the objects' own fields, so this takes the Machines both as JSON and decoded.
fn print_status(
    upgrade: Option<&Value>,
    machine_objects: &[Value],
    machines: &[Machine],
) -> anyhow::Result<()> {
    let os_statuses = machine_objects.iter().map(|machine| {
        let status = &machine["status"];
        json!({"name": machine["metadata"]["name"], "version": status["version"], "os": status["os"]})
    });
    let result = json!({"upgrade": upgrade, "machines": os_statuses.collect::<Value>()});
    let upgrade: Option<ClusterUpgrade> = upgrade.map(podium_types::from_value).transpose()?;
    output::print_result(&result, format_status(upgrade.as_ref(), machines))
}

/// Fetches the ClusterUpgrade, if it exists.
fn read(api: &Api) -> anyhow::Result<Option<Value>> {
    api.find(UPGRADE)
}

/// Builds the desired ClusterUpgrade from the JSON of the current one, which keeps its unknown fields. Without
/// `releases`, it applies or retries the requested version.
fn build_request(
    current: Option<Value>,
    releases: Option<ByArchitecture<Release>>,
    options: &Options,
) -> anyhow::Result<Value> {
    ensure!(
        current.is_some() || releases.is_some(),
        "nothing was staged: run `podium upgrade FILE --stage` first"
    );
    let mut upgrade = current.unwrap_or_else(|| {
        json!({"apiVersion": "podium.dev/v1", "kind": "ClusterUpgrade", "metadata": {"name": "cluster"}})
    });
    if let Some(releases) = releases {
        target::set(&mut upgrade["spec"], &releases);
        let digests: Vec<&str> =
            releases.values().map(|release| release.image.digest.as_str()).collect();
        let rollback_to = if options.back { digests.join(",") } else { String::new() };
        upgrade["metadata"]["annotations"][ROLLBACK_TO] = json!(rollback_to);
    }
    upgrade["spec"]["apply"] = json!(!options.stage);
    if let Some(max_unavailable) = options.max_unavailable {
        upgrade["spec"]["maxUnavailable"] = json!(max_unavailable);
    }
    // An explicit request retries a version that failed before.
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    upgrade["metadata"]["annotations"][ASKED] = json!(now.to_string());
    Ok(upgrade)
}

/// Uploads one file for each architecture, after checking that none is missing.
fn upload_all(
    api: &Api,
    files: &[PathBuf],
    fleet: &ByArchitecture<Vec<Machine>>,
) -> anyhow::Result<ByArchitecture<Release>> {
    let mut releases = ByArchitecture::new();
    for (architecture, file) in target::assign_files(files, fleet)? {
        let release = provide_image(api, file, &fleet[&architecture], fleet.len() > 1)?;
        releases.insert(architecture, release);
    }
    Ok(releases)
}

/// Makes an OS image file available in the cluster, and returns its release. It uploads the file to one of `machines`,
/// which verifies it and reports its version. If the cluster has several architectures (`is_mixed`) and one of
/// `machines` already runs the image, nothing is uploaded.
fn provide_image(
    api: &Api,
    file: &Path,
    machines: &[Machine],
    is_mixed: bool,
) -> anyhow::Result<Release> {
    let digest = format!("sha256:{}", progress::during("reading the image", || checksum(file))?);
    let signature = read_signature(file)?;
    let leader = find_leader(api).unwrap_or_default();
    let mut running = machines.iter().map(|machine| &machine.status.os.running);
    let version = match running.find(|slot| slot.digest == digest) {
        Some(slot) if is_mixed => slot.version.clone(),
        _ => {
            let name = file.display();
            let machine = choose_receiver(machines, &leader).with_context(|| {
                format!("no machine is ready to receive {name}; see `podium status`")
            })?;
            let version = progress::during(&format!("{machine} is receiving {name}"), || {
                upload(api, &machine, file, &digest, signature.as_deref())?;
                wait_for_version(api, &machine, &digest)
            })?;
            progress::note(format!("{machine} has {version}"));
            version
        }
    };
    Ok(Release { version, image: Image::new(&digest, signature.as_ref()) })
}

/// Reads `FILE.sig`, if it exists.
fn read_signature(file: &Path) -> anyhow::Result<Option<String>> {
    let mut path = file.as_os_str().to_owned();
    path.push(".sig");
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context(PathBuf::from(path).display().to_string()),
    }
}

/// Chooses the upload target with the least impact: a worker, or else a follower.
fn choose_receiver(machines: &[Machine], leader: &str) -> Option<String> {
    let ready = machines.iter().filter(|machine| machine.is_ready());
    let receiver = ready
        .min_by_key(|machine| (machine.name() == leader, machine.is_voter(), machine.name()))?;
    Some(receiver.name().to_owned())
}

/// Sends an image file to a machine, which verifies it.
fn upload(
    api: &Api,
    machine: &str,
    file: &Path,
    digest: &str,
    signature: Option<&str>,
) -> anyhow::Result<()> {
    let image = File::open(file).with_context(|| file.display().to_string())?;
    let signature =
        signature.map(|signature| format!("&signature={}", escaped(signature))).unwrap_or_default();
    let path = format!("{MACHINES}/{machine}/image?digest={digest}{signature}");
    let response = api.upload(&path, &image, IMAGE_TIMEOUT)?;
    check_upload_response(machine, &response)
}

/// Checks the upload response. A rejection lists one reason per line.
fn check_upload_response(machine: &str, response: &HttpResponse) -> anyhow::Result<()> {
    // A body that is not a Status has no causes, and the HTTP code decides.
    let rejection = serde_json::from_slice(&response.body).unwrap_or_default();
    let causes = api::decode::<Rejection>(&rejection).unwrap_or_default().details.causes;
    if response.status != 422 || causes.is_empty() {
        return api::text(response).map(drop);
    }
    let format_cause = |cause: &Cause| format!("\n  {}: {}", cause.reason, cause.message);
    bail!("{machine} rejected the image{}", causes.iter().map(format_cause).collect::<String>())
}

/// Waits until the machine reports the uploaded image's version.
fn wait_for_version(api: &Api, machine: &str, digest: &str) -> anyhow::Result<String> {
    let version = progress::until(IMAGE_TIMEOUT, POLL_INTERVAL, || {
        let Machine { status, .. } = api.read_as(&format!("{MACHINES}/{machine}"))?;
        Ok(status.os.find_slot(digest).map(|slot| slot.version.clone()))
    })?;
    let timeout_message =
        format!("timed out waiting for {machine} to report the image; see `podium logs {machine}`");
    version.ok_or_else(|| ExitReason::Late.because(timeout_message))
}

/// Prints the progress of the ClusterUpgrade until this `generation` has finished, and returns the summary.
fn follow(api: &Api, generation: i64) -> anyhow::Result<String> {
    let mut printed_lines = Vec::new();
    let mut last_response = Instant::now();
    let outcome = progress::until(Duration::MAX, POLL_INTERVAL, || match read(api) {
        Ok(Some(object)) => {
            last_response = Instant::now();
            let upgrade: ClusterUpgrade = podium_types::from_value(&object)?;
            if upgrade.status.as_ref().is_none_or(|status| status.observed_generation < generation)
            {
                // The status still describes the previous request.
                return Ok(None);
            }
            let lines = describe_progress(&upgrade);
            lines.iter().filter(|line| !printed_lines.contains(*line)).for_each(progress::note);
            printed_lines = lines;
            find_outcome(&upgrade, generation).transpose()
        }
        Ok(None) => bail!("the ClusterUpgrade was deleted"),
        // The API server may be the one that is rebooting.
        Err(error) if last_response.elapsed() > OUTAGE_TIMEOUT => Err(error),
        Err(_) => Ok(None),
    })?;
    outcome.context("the upgrade has not finished")
}

/// Describes the number of updated machines and the pending steps.
fn describe_progress(upgrade: &ClusterUpgrade) -> Vec<String> {
    let status = upgrade.status.clone().unwrap_or_default();
    let summary =
        format!("{} of {} machines run {}", status.updated, status.machines, upgrade.spec.version);
    // The first status of an upgrade has not counted the machines yet.
    (status.machines > 0).then_some(summary).into_iter().chain(status.waits_for).collect()
}

/// Returns the summary or the failure of this generation of the upgrade, or `None` while it is in progress.
fn find_outcome(upgrade: &ClusterUpgrade, generation: i64) -> Option<anyhow::Result<String>> {
    let status = upgrade.status.as_ref()?;
    let has_condition = |kind: &str, value: &str| {
        status
            .conditions
            .iter()
            .any(|condition| condition.type_ == kind && condition.status == value)
    };
    if status.observed_generation < generation || !has_condition("Progressing", "False") {
        return None;
    }
    let version = &upgrade.spec.version;
    if has_condition("Failed", "True") {
        let failure = status.failed.clone().unwrap_or_default();
        let previous = status.before.as_ref().map_or("", |release| &release.version);
        return Some(Err(anyhow::anyhow!(
            "{version} did not work on {} ({}); all machines run {previous} again",
            failure.machine,
            failure.reason
        )));
    }
    let is_staged = upgrade.spec.apply == Some(false);
    Some(Ok(if is_staged {
        format!("{version} is on all machines: podium upgrade --activate boots it")
    } else {
        format!("all machines run {version}")
    }))
}

/// Renders each machine's upgrade status.
fn format_status(upgrade: Option<&ClusterUpgrade>, machines: &[Machine]) -> String {
    let mut lines = upgrade.map(describe_progress).unwrap_or_default();
    if !lines.is_empty() {
        lines.push(String::new());
    }
    for machine in machines {
        let name = machine.name();
        let os = &machine.status.os;
        let version = if os.running.version.is_empty() {
            &machine.status.version
        } else {
            &os.running.version
        };
        let other = match os.other.version.as_str() {
            "" => String::new(),
            other if other == version => "another build in the other slot".to_owned(),
            other => format!("{other} in the other slot"),
        };
        let phase = match os.phase.as_str() {
            phase @ ("Fetching" | "Refused" | "Booting" | "Trying" | "FellBack") => phase,
            _ => "",
        };
        let line = format!("{name:8} {version:10} {phase:9} {other:28} {}", os.message);
        lines.push(line.trim_end().to_owned());
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(name: &str, votes: bool, ready: &str, os: Value) -> Machine {
        let machine = json!({"metadata": {"name": name}, "status": {
            "voter": votes, "version": "0.1.0", "os": os,
            "conditions": [{"type": "Ready", "status": ready}],
        }});
        api::decode(&machine).unwrap()
    }

    #[test]
    fn upload_prefers_worker_then_follower() {
        let mut machines = vec![machine("n1", true, "True", Value::Null)];
        assert_eq!(choose_receiver(&machines, "n1").as_deref(), Some("n1"), "there is no other");
        machines.push(machine("n2", true, "True", Value::Null));
        assert_eq!(choose_receiver(&machines, "n1").as_deref(), Some("n2"));
        machines.push(machine("n3", false, "Unknown", Value::Null));
        machines.push(machine("n4", false, "True", Value::Null));
        assert_eq!(choose_receiver(&machines, "n1").as_deref(), Some("n4"));
    }

    fn upgrade(progressing: &str, failed: Value) -> ClusterUpgrade {
        let has_failed = if failed.is_null() { "False" } else { "True" };
        let upgrade = json!({"spec": {"version": "0.2.0", "apply": true}, "status": {
            "observedGeneration": 3, "machines": 3, "updated": 1, "waitsFor": ["n2 boots 0.2.0"],
            "before": {"version": "0.1.0"}, "failed": failed,
            "conditions": [{"type": "Progressing", "status": progressing}, {"type": "Failed", "status": has_failed}],
        }});
        podium_types::from_value(&upgrade).unwrap()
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
        assert_eq!(format_status(Some(&upgrade("True", Value::Null)), &machines), expected);
    }

    #[test]
    fn progress_has_no_count_before_the_machines_are_counted() {
        let mut uncounted = upgrade("True", Value::Null);
        let status = uncounted.status.as_mut().unwrap();
        (status.machines, status.updated) = (0, 0);
        assert_eq!(describe_progress(&uncounted), ["n2 boots 0.2.0"]);
    }

    #[test]
    fn upgrade_result_requires_matching_generation() {
        let told = |object: &ClusterUpgrade, generation| {
            let end = find_outcome(object, generation)?;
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
        let refused =
            check_upload_response("n1", &HttpResponse { status: 422, body }).expect_err("refused");
        let expected =
            "n1 rejected the image\n  firmware: none; podium down, then podium up --uefi";
        assert_eq!(refused.to_string(), expected);
    }
}
