//! `podium upgrade`: starts, monitors and rolls back OS upgrades.
//!
//! The command writes the ClusterUpgrade object and the cluster does the rest. An image file is uploaded to one machine
//! of its architecture, which verifies it and shares it with the others, bypassing the store.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use podium_client::exit::ExitReason;
use podium_init::Architecture;
use podium_types::ClusterUpgrade;
use podium_types::kinds::podium::os::LossKind;
use podium_types::problem::UpgradeWait;
use serde_json::{Value, json};

use super::objects::{MACHINES, Machine, list_machines};
use super::version::SHORT_DIGEST_BYTES;
use crate::connect::{Api, ClusterArgs, api};
use crate::{duration, output, progress};

mod findings;
mod request;
mod target;
mod upload;

use findings::WarningPrinter;
use target::{ByArchitecture, Release, UpgradeReleases};
use upload::Upload;

const UPGRADES: &str = "/apis/podium.dev/v1/clusterupgrades";
const UPGRADE: &str = "/apis/podium.dev/v1/clusterupgrades/cluster";
/// Annotation that is changed to retry the same version.
const ASKED: &str = "podium.dev/asked";
/// Annotation with the digests that the last `--rollback` has requested.
const ROLLBACK_TO: &str = "podium.dev/rollback-to";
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
    /// Upgrade although the image lacks this part that a machine uses, such as module/tcp_bbr. Repeatable.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = parse_loss)]
    accept_loss: Vec<String>,
    /// Maximum number of machines down at once. Voters always reboot one at a time.
    #[arg(long, value_name = "COUNT")]
    max_unavailable: Option<u16>,
    /// Let a pod that fits no other machine stop while its machine reboots, although its PodDisruptionBudget forbids that.
    #[arg(long)]
    stop_in_place: bool,
    /// Stop waiting after this time. The upgrade continues.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, conflicts_with = "no_wait")]
    timeout: Option<Duration>,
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
    let recorded: UpgradeReleases =
        current.as_ref().map(api::decode).transpose()?.unwrap_or_default();
    let releases = if !options.file.is_empty() {
        let upload = Upload {
            files: &options.file,
            accepted_losses: &options.accept_loss,
            requested_digests: &target::list_digests(&recorded.spec),
        };
        Some(upload.provide_all(&api, &target::group_by_architecture(machines))?)
    } else if !options.url.is_empty() || !options.image.is_empty() {
        findings::warn_of_older_machines(&api, &machines, None);
        Some(target::assign_remote(options, &target::group_by_architecture(machines))?)
    } else if options.back {
        let fleet = target::group_by_architecture(machines);
        let releases = target::choose_rollback(&recorded, &fleet)?;
        if releases
            .as_ref()
            .is_some_and(|releases| target::is_run_by_all(&recorded, releases, &fleet))
        {
            progress::note(
                "No machine has left the previous image, so this only cancels the requested upgrade.",
            );
        }
        releases
    } else if options.apply {
        None
    } else {
        let flags = [
            ("--accept-loss", !options.accept_loss.is_empty()),
            ("--stop-in-place", options.stop_in_place),
        ];
        if let Some((flag, _)) = flags.iter().find(|(_, is_given)| *is_given) {
            let message = format!("{flag} needs an image, --activate or --rollback");
            return Err(ExitReason::Usage.because(message));
        }
        return print_status(current.as_ref(), &machine_objects, &machines);
    };
    let upgrade = build_request(current.clone(), releases, options)?;
    submit(&api, current.as_ref(), &upgrade, options)
}

/// Prints the machines' warnings, writes the `upgrade` in place of the `current` one, and follows it.
fn submit(
    api: &Api,
    current: Option<&Value>,
    upgrade: &Value,
    options: &Options,
) -> anyhow::Result<()> {
    let requested = api::decode::<UpgradeReleases>(upgrade)?.spec;
    let version = &requested.version;
    let digests = target::list_digests(&requested).into_iter().map(str::to_owned);
    let mut warnings = WarningPrinter::new(digests.collect());
    let machines = list_machines(api)?;
    warnings.print_new(&machines);
    let repeated =
        current.filter(|current| !options.file.is_empty() && current["spec"] == upgrade["spec"]);
    let repeated: Option<ClusterUpgrade> = repeated.map(podium_types::from_value).transpose()?;
    let generation =
        match repeated.and_then(|upgrade| find_generation_to_follow(&upgrade, &machines)) {
            Some(generation) => generation,
            None => {
                if !options.stage {
                    // An API server of version 0.4.0 refuses the field, so it is sent only for a change.
                    let stops_in_place = |upgrade: &Value| upgrade["spec"]["stopInPlace"] == true;
                    let is_changed = current.is_some_and(stops_in_place) != stops_in_place(upgrade);
                    let setting = is_changed.then(|| stops_in_place(upgrade));
                    super::plan::preview_upgrade(api, options.max_unavailable, setting);
                }
                request::write(api, upgrade)?
            }
        };
    let summary = if options.no_wait {
        format!(
            "requested an upgrade to {version}; run `podium upgrade status` to see its progress"
        )
    } else {
        let time_limit = options.timeout.unwrap_or(Duration::MAX);
        progress::during("upgrading the machines", || {
            follow(api, generation, time_limit, &mut warnings)
        })?
    };
    let result = json!({"version": version, "staged": options.stage, "done": !options.no_wait});
    output::print_result(&result, summary)
}

/// Returns the generation of an upgrade that is requested again, unless it needs a retry. A new generation would forget
/// the previous image once no machine runs it.
fn find_generation_to_follow(upgrade: &ClusterUpgrade, machines: &[Machine]) -> Option<i64> {
    let has_failed = upgrade.status.as_ref().is_some_and(|status| status.failed.is_some());
    let is_stuck = |machine: &Machine| {
        let os = &machine.status.os;
        ["Refused", "FellBack"].contains(&os.phase.as_str()) || !os.message.is_empty()
    };
    upgrade.metadata.generation.filter(|_| !has_failed && !machines.iter().any(is_stuck))
}

fn parse_loss(name: &str) -> Result<String, &'static str> {
    LossKind::split(name).map(|_| name.to_owned()).ok_or(LossKind::NAME_RULE)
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
    let recorded = api::decode::<UpgradeReleases>(&upgrade)?.spec;
    let mut accepted_losses = BTreeSet::from_iter(&recorded.accepted_losses);
    let mut stops_in_place = upgrade["spec"]["stopInPlace"] == true;
    if let Some(releases) = releases {
        target::set(&mut upgrade["spec"], &releases);
        if options.back {
            target::request_previous_builds(&mut upgrade);
        }
        let digests: Vec<&str> =
            releases.values().map(|release| release.image.digest.as_str()).collect();
        if digests != target::list_digests(&recorded) {
            accepted_losses.clear();
            // With a channel, it is the setting for automatic upgrades.
            stops_in_place &= !upgrade["spec"]["channel"].is_null();
        }
        let rollback_to = if options.back { digests.join(",") } else { String::new() };
        upgrade["metadata"]["annotations"][ROLLBACK_TO] = json!(rollback_to);
    }
    accepted_losses.extend(&options.accept_loss);
    // An API server of version 0.4.0 does not know the field, so an empty list is left out.
    if !accepted_losses.is_empty() {
        upgrade["spec"]["acceptedLosses"] = json!(accepted_losses);
    } else if let Some(spec) = upgrade["spec"].as_object_mut() {
        spec.remove("acceptedLosses");
    }
    if stops_in_place || options.stop_in_place {
        upgrade["spec"]["stopInPlace"] = json!(true);
    } else if let Some(spec) = upgrade["spec"].as_object_mut() {
        spec.remove("stopInPlace");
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

/// Prints the progress of the ClusterUpgrade until this `generation` has finished, and returns the summary. Fails
/// early if a machine refuses the image for a reason that lasts.
fn follow(
    api: &Api,
    generation: i64,
    time_limit: Duration,
    warnings: &mut WarningPrinter,
) -> anyhow::Result<String> {
    let mut printed_lines = Vec::new();
    let mut is_machine_list_stale = true;
    let mut last_response = Instant::now();
    let outcome = progress::until(time_limit, POLL_INTERVAL, || match read(api) {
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
            // A machine's status changes the progress. If the API is unavailable, the next poll reads it.
            is_machine_list_stale |= lines != printed_lines;
            printed_lines = lines;
            if is_machine_list_stale && let Ok(machines) = list_machines(api) {
                is_machine_list_stale = false;
                warnings.print_new(&machines);
                if let Some(refusal) = findings::find_lasting_refusal(&machines, generation) {
                    bail!(refusal);
                }
            }
            find_outcome(&upgrade, generation).transpose()
        }
        Ok(None) => bail!("the ClusterUpgrade was deleted"),
        // The API server may be the one that is rebooting.
        Err(error) if last_response.elapsed() > OUTAGE_TIMEOUT => Err(error),
        Err(_) => Ok(None),
    })?;
    outcome.ok_or_else(|| {
        ExitReason::Late.because(format!(
            "timed out: {}. The upgrade continues; follow it with `podium upgrade status`",
            printed_lines.join("; ")
        ))
    })
}

/// Returns names for the requested and the previous release: their versions, and between builds of one version also
/// the digests that `podium version` shows.
fn name_releases(upgrade: &ClusterUpgrade) -> [String; 2] {
    let spec = &upgrade.spec;
    let before = upgrade.status.as_ref().and_then(|status| status.before.clone());
    let before = before.unwrap_or_default();
    if before.version != spec.version {
        return [spec.version.clone(), before.version];
    }
    let name = |digest: &str, fallback: &str| match digest.get(..SHORT_DIGEST_BYTES) {
        Some(short) if spec.architectures.is_empty() => format!("{} ({short})", spec.version),
        Some(_) | None => format!("the {fallback} build of {}", spec.version),
    };
    [name(&spec.image.digest, "requested"), name(&before.image.digest, "previous")]
}

/// Describes the number of updated machines and the pending steps.
fn describe_progress(upgrade: &ClusterUpgrade) -> Vec<String> {
    let status = upgrade.status.clone().unwrap_or_default();
    let [requested, _] = name_releases(upgrade);
    let summary = format!("{} of {} machines run {requested}", status.updated, status.machines);
    let has_immovable_pod = status
        .waits_for
        .iter()
        .any(|line| matches!(UpgradeWait::find(line), Some(UpgradeWait::Immovable { .. })));
    let advice = (has_immovable_pod && !upgrade.spec.stop_in_place).then(|| {
        "Unless an operator releases that pod, let it stop while its machine reboots: `podium upgrade --activate \
         --stop-in-place`"
            .to_owned()
    });
    // The first status of an upgrade has not counted the machines yet.
    let summary = (status.machines > 0).then_some(summary);
    summary.into_iter().chain(status.waits_for).chain(advice).collect()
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
    let [version, previous] = name_releases(upgrade);
    if has_condition("Failed", "True") {
        let failure = status.failed.clone().unwrap_or_default();
        return Some(Err(anyhow::anyhow!(
            "{version} did not work on {} ({}); all machines run {previous} again",
            failure.machine,
            failure.reason
        )));
    }
    let is_staged = upgrade.spec.apply == Some(false);
    Some(Ok(if is_staged {
        format!("{version} is on all machines: `podium upgrade --activate` boots it")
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
    let has_two_builds = machines
        .iter()
        .map(|machine| &machine.status.os)
        .any(|os| !os.other.version.is_empty() && os.other.version == os.running.version);
    for machine in machines {
        let name = machine.name();
        let os = &machine.status.os;
        let version = if os.running.version.is_empty() {
            &machine.status.version
        } else {
            &os.running.version
        };
        let release = match os.running.digest.get(..SHORT_DIGEST_BYTES) {
            Some(short) if has_two_builds => format!("{version} ({short})"),
            Some(_) | None => version.clone(),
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
        let line = format!("{name:8} {release:10} {phase:9} {other:28} {}", os.message);
        lines.push(line.trim_end().to_owned());
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn machine(name: &str, votes: bool, ready: &str, os: Value) -> Machine {
        let machine = json!({"metadata": {"name": name}, "status": {
            "voter": votes, "version": "0.1.0", "os": os,
            "conditions": [{"type": "Ready", "status": ready}],
        }});
        api::decode(&machine).unwrap()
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
    fn upgrade_status_tells_builds_of_one_version_apart() {
        let slot = |digit: &str| json!({"version": "0.2.0", "digest": format!("sha256:{}", digit.repeat(64))});
        let machines = [
            machine("n1", true, "True", json!({"running": slot("b"), "other": slot("a")})),
            machine("n2", true, "True", json!({"running": slot("a")})),
        ];
        let expected = "\
n1       0.2.0 (sha256:bbbbbbbbbbbb)           another build in the other slot
n2       0.2.0 (sha256:aaaaaaaaaaaa)
";
        assert_eq!(format_status(None, &machines), expected);
    }

    #[test]
    fn progress_has_no_count_before_the_machines_are_counted() {
        let mut uncounted = upgrade("True", Value::Null);
        let status = uncounted.status.as_mut().unwrap();
        (status.machines, status.updated) = (0, 0);
        assert_eq!(describe_progress(&uncounted), ["n2 boots 0.2.0"]);
    }

    #[test]
    fn builds_of_one_version_are_named_by_their_digests() {
        let mut failed = upgrade("False", json!({"machine": "n2", "reason": "the API is silent"}));
        failed.spec.version = "0.1.0".to_owned();
        failed.spec.image.digest = format!("sha256:{}", "a".repeat(64));
        let before = failed.status.as_mut().unwrap().before.as_mut().unwrap();
        before.image.digest = format!("sha256:{}", "b".repeat(64));
        assert_eq!(
            describe_progress(&failed)[0],
            "1 of 3 machines run 0.1.0 (sha256:aaaaaaaaaaaa)"
        );
        let error = find_outcome(&failed, 3).unwrap().unwrap_err().to_string();
        assert!(error.ends_with("all machines run 0.1.0 (sha256:bbbbbbbbbbbb) again"), "{error}");
    }

    #[test]
    fn repeated_request_is_followed_unless_it_needs_a_retry() {
        let find = |failed: Value, phase: &str| {
            let mut upgrade = upgrade("True", failed);
            upgrade.metadata.generation = Some(3);
            find_generation_to_follow(
                &upgrade,
                &[machine("n1", true, "True", json!({"phase": phase}))],
            )
        };
        assert_eq!(find(Value::Null, "Trying"), Some(3));
        assert_eq!(find(Value::Null, "FellBack"), None);
        assert_eq!(find(json!({"machine": "n1"}), "Running"), None);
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
}
