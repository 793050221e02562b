//! The images that `podium upgrade` requests: one for each CPU architecture in the cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use podium_client::exit::ExitReason;
use podium_init::os_image::Manifest;
use podium_types::kinds::podium::cluster_upgrade::OsSubstitute;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::super::objects::{Machine, Metadata};
use super::{Options, ROLLBACK_TO};
use crate::image::read_head;

/// The releases that a ClusterUpgrade requests and records.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct UpgradeReleases {
    metadata: Metadata,
    pub(super) spec: RequestedReleases,
    status: PreviousReleases,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RequestedReleases {
    pub(super) version: String,
    image: Image,
    architectures: ByArchitecture<Release>,
    substitutes: BTreeMap<String, OsSubstitute>,
    pub(super) accepted_losses: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PreviousReleases {
    before: Option<Release>,
    before_by_architecture: ByArchitecture<Release>,
    before_substitutes: BTreeMap<String, OsSubstitute>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Release {
    pub(super) version: String,
    pub(super) image: Image,
}

/// An `OsImage` that keeps unknown fields, because a rollback writes a recorded one back.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Image {
    pub(super) digest: String,
    /// The signature, the location and any fields of later releases.
    #[serde(flatten)]
    details: Map<String, Value>,
}

impl Image {
    pub(super) fn new(digest: &str, signature: Option<&String>) -> Self {
        let details = signature.map(|signature| ("signature".to_owned(), json!(signature)));
        Self { digest: digest.to_owned(), details: details.into_iter().collect() }
    }
}

/// Values by CPU architecture.
pub(super) type ByArchitecture<T> = BTreeMap<String, T>;

/// The cluster's Machines by architecture. Those that have not reported it yet are left out, unless none has.
pub(super) fn group_by_architecture(machines: Vec<Machine>) -> ByArchitecture<Vec<Machine>> {
    let mut fleet = ByArchitecture::<Vec<Machine>>::new();
    for machine in machines {
        let architecture = machine.status.architecture.clone();
        fleet.entry(architecture).or_default().push(machine);
    }
    if fleet.len() > 1 {
        fleet.remove("");
    }
    fleet
}

/// Selects the image for each architecture of the cluster, and ignores the others. An image of unknown architecture is
/// only for a cluster that has a single one; the machines check it.
fn assign<T>(
    offered: Vec<(Option<String>, T)>,
    machines_by_architecture: &ByArchitecture<Vec<Machine>>,
    remedy: &str,
) -> anyhow::Result<ByArchitecture<T>> {
    let sole_architecture = if machines_by_architecture.len() == 1 {
        machines_by_architecture.keys().next()
    } else {
        None
    };
    let mut images = ByArchitecture::new();
    for (architecture, image) in offered {
        let Some(architecture) = architecture.or_else(|| sole_architecture.cloned()) else {
            continue;
        };
        if images.insert(architecture.clone(), image).is_some() {
            return Err(ExitReason::Usage.because(format!("two images are for {architecture}")));
        }
    }
    images.retain(|architecture, _| machines_by_architecture.contains_key(architecture));
    if let Some((architecture, machines)) = machines_by_architecture
        .iter()
        .find(|(architecture, _)| !images.contains_key(*architecture))
    {
        let names: Vec<&str> = machines.iter().map(Machine::name).collect();
        bail!("no image for the architecture {architecture} ({}): {remedy}", names.join(", "));
    }
    ensure!(!images.is_empty(), "no machine is ready; see `podium status`");
    Ok(images)
}

/// Assigns image files to the cluster's architectures by their manifests.
pub(super) fn assign_files<'a>(
    files: &'a [PathBuf],
    fleet: &ByArchitecture<Vec<Machine>>,
) -> anyhow::Result<ByArchitecture<&'a Path>> {
    let mut offered = Vec::new();
    let mut first_image = None;
    for file in files {
        let name = file.display();
        let manifest = Manifest::read(&read_head(file).with_context(|| name.to_string())?);
        if manifest.is_err() && files.len() == 1 && fleet.len() == 1 {
            // The machine gives the reason and the remedy.
            offered.push((None, file.as_path()));
            continue;
        }
        let manifest = manifest.with_context(|| format!("{name} is not an OS image"))?;
        let (version, first_file) = *first_image.get_or_insert((manifest.version, file));
        ensure!(
            version == manifest.version,
            "the images must have one version, but {} is {version} and {name} is {}",
            first_file.display(),
            manifest.version
        );
        offered.push((Some(manifest.architecture), file.as_path()));
    }
    assign(offered, fleet, "pass one file for each architecture in the cluster")
}

/// Builds the targets for images that the machines download themselves. Repeated options are paired in order.
pub(super) fn assign_remote(
    options: &Options,
    fleet: &ByArchitecture<Vec<Machine>>,
) -> anyhow::Result<ByArchitecture<Release>> {
    let (flag, field, names) = match options.url.is_empty() {
        true => ("--reference", "reference", &options.image),
        false => ("--url", "url", &options.url),
    };
    let Options { arch, digest, signature, .. } = options;
    for (option, count) in
        [("--arch", arch.len()), ("--digest", digest.len()), ("--signature", signature.len())]
    {
        if count != 0 && count != names.len() {
            return Err(ExitReason::Usage.because(format!("pass {option} once for each {flag}")));
        }
    }
    let mut offered = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let digest_in_name = name.split_once('@').map(|(_, digest)| digest);
        let digest = digest.get(index).map(String::as_str).or(digest_in_name);
        let digest = digest.context("the image needs its digest: NAME@sha256:…")?;
        let version = options.release.clone().or_else(|| extract_version(name)).context(
            "cannot infer the version from the image name: pass it as in --release 0.2.0",
        )?;
        let mut image = Image::new(digest, signature.get(index));
        image.details.insert(field.to_owned(), json!(name));
        offered.push((arch.get(index).map(ToString::to_string), Release { version, image }));
    }
    assign(offered, fleet, &format!("pass --arch and {flag} for each architecture in the cluster"))
}

/// Extracts the last three-part version from a name: `0.2.0` from `podium-0.2.0.efi`.
fn extract_version(name: &str) -> Option<String> {
    let name = name.split_once('@').map_or(name, |(name, _)| name);
    let pieces = name.split(|character: char| !character.is_ascii_digit() && character != '.');
    let mut pieces = pieces.map(|piece| piece.trim_matches('.'));
    let is_version = |piece: &&str| {
        piece.split('.').count() == 3 && piece.split('.').all(|part| !part.is_empty())
    };
    pieces.rfind(is_version).map(str::to_owned)
}

/// Lists the digests that a ClusterUpgrade's spec requests.
pub(super) fn list_digests(spec: &RequestedReleases) -> Vec<&str> {
    let images = spec.architectures.values().map(|release| &release.image).chain([&spec.image]);
    images.map(|image| image.digest.as_str()).filter(|digest| !digest.is_empty()).collect()
}

/// Returns the releases for `--rollback`, or `None` to repeat a rollback that has failed or is under way. The previous
/// releases of that one are those that the administrator wants to leave.
pub(super) fn choose_rollback(
    upgrade: &UpgradeReleases,
    fleet: &ByArchitecture<Vec<Machine>>,
) -> anyhow::Result<Option<ByArchitecture<Release>>> {
    if is_unfinished_rollback(upgrade, fleet) {
        return Ok(None);
    }
    find_previous_releases(&upgrade.status, fleet).map(Some)
}

/// Whether all machines still run what a rollback to `releases` would give them.
pub(super) fn is_run_by_all(
    upgrade: &UpgradeReleases,
    releases: &ByArchitecture<Release>,
    fleet: &ByArchitecture<Vec<Machine>>,
) -> bool {
    let substitutes = &upgrade.status.before_substitutes;
    fleet.values().zip(releases.values()).all(|(machines, release)| {
        machines.iter().all(|machine| runs_one_of(machine, &[&release.image.digest], substitutes))
    })
}

/// Whether a machine runs one of these images, or its substitute for one.
fn runs_one_of(
    machine: &Machine,
    digests: &[&str],
    substitutes: &BTreeMap<String, OsSubstitute>,
) -> bool {
    let running = &machine.status.os.running.digest;
    let substitute =
        substitutes.get(machine.name()).filter(|substitute| substitute.digest == *running);
    digests.contains(&running.as_str())
        || substitute.is_some_and(|substitute| digests.contains(&substitute.replaces.as_str()))
}

/// Makes a ClusterUpgrade return each machine to the build that it ran.
pub(super) fn request_previous_builds(upgrade: &mut Value) {
    if let Some(substitutes) = upgrade.pointer("/status/beforeSubstitutes").cloned() {
        upgrade["spec"]["substitutes"] = substitutes;
    }
}

fn is_unfinished_rollback(upgrade: &UpgradeReleases, fleet: &ByArchitecture<Vec<Machine>>) -> bool {
    let digests = list_digests(&upgrade.spec);
    let is_rollback = upgrade.metadata.annotation(ROLLBACK_TO) == Some(digests.join(",").as_str());
    let lags = |machine: &Machine| {
        !runs_one_of(machine, &digests, &upgrade.spec.substitutes)
            || machine.status.os.running.is_unconfirmed()
    };
    !digests.is_empty() && is_rollback && fleet.values().flatten().any(lags)
}

/// Returns the previous releases that the ClusterUpgrade records. An architecture that it did not upgrade keeps the
/// image that it runs.
fn find_previous_releases(
    status: &PreviousReleases,
    fleet: &ByArchitecture<Vec<Machine>>,
) -> anyhow::Result<ByArchitecture<Release>> {
    let before =
        status.before.as_ref().context("cannot roll back: the cluster has no previous version")?;
    let mut releases = ByArchitecture::new();
    for (architecture, machines) in fleet {
        let digest = &before.image.digest;
        // `status.before` names no architecture, so the boot slots show which one it is for.
        let has_previous_image = fleet.len() == 1
            || machines.iter().any(|machine| machine.status.os.find_slot(digest).is_some());
        let recorded = status.before_by_architecture.get(architecture);
        let release = match recorded.or(has_previous_image.then_some(before)) {
            Some(previous) => previous.clone(),
            None => {
                let mut slots = machines.iter().map(|machine| &machine.status.os.running);
                let slot = slots.find(|slot| !slot.digest.is_empty()).with_context(|| {
                    format!("cannot roll back: no image is known for {architecture}")
                })?;
                Release { version: slot.version.clone(), image: Image::new(&slot.digest, None) }
            }
        };
        releases.insert(architecture.clone(), release);
    }
    Ok(releases)
}

/// Sets the releases in a ClusterUpgrade's spec. A single one goes in `image`, which 0.1.0 understands.
pub(super) fn set(spec: &mut Value, releases: &ByArchitecture<Release>) {
    if let Some(spec) = spec.as_object_mut() {
        spec.retain(|field, _| {
            !["image", "architectures", "substitutes"].contains(&field.as_str())
        });
    }
    let Some(first) = releases.values().next() else { return };
    spec["version"] = json!(first.version);
    for (architecture, Release { version, image }) in releases {
        if releases.len() == 1 {
            spec["image"] = json!(image);
        } else if *version == first.version {
            spec["architectures"][architecture] = json!({"image": image});
        } else {
            spec["architectures"][architecture] = json!({"version": version, "image": image});
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;
    use crate::connect::api::decode;

    /// Machines n1, n2 and so on. Each runs `new-ARCH` and has `old-ARCH` in its other slot.
    fn cluster(architectures: &[&str]) -> ByArchitecture<Vec<Machine>> {
        let machine = |(architecture, number): (&&str, u16)| {
            json!({"metadata": {"name": format!("n{number}")}, "status": {"architecture": architecture, "os": {
                "running": {"version": "0.3.0", "digest": format!("new-{architecture}")},
                "other": {"version": "0.2.0", "digest": format!("old-{architecture}")},
            }}})
        };
        group_by_architecture(
            architectures
                .iter()
                .zip(1..)
                .map(machine)
                .map(|machine| decode(&machine).unwrap())
                .collect(),
        )
    }

    fn spec(releases: anyhow::Result<ByArchitecture<Release>>) -> Result<Value, String> {
        let mut spec = json!({"image": {"digest": "stale"}, "architectures": {"arm64": {}}});
        set(&mut spec, &releases.map_err(|error| error.to_string())?);
        Ok(spec)
    }

    fn requested(arguments: &str, architectures: &[&str]) -> Result<Value, String> {
        let command = Options::augment_args(clap::Command::new("upgrade")).no_binary_name(true);
        let matches = command.try_get_matches_from(arguments.split(' ')).expect("arguments");
        let options = Options::from_arg_matches(&matches).expect("options");
        spec(assign_remote(&options, &cluster(architectures)))
    }

    #[test]
    fn rollback_with_a_substitute_is_finished_once_the_machine_runs_it() {
        let substitutes = json!({"n1": {"digest": "new-amd64", "replaces": "common"}});
        let mut upgrade = json!({
            "metadata": {"annotations": {ROLLBACK_TO: "common"}},
            "spec": {"image": {"digest": "common"}},
            "status": {"beforeSubstitutes": substitutes},
        });
        let fleet = cluster(&["amd64"]);
        assert!(is_unfinished_rollback(&decode(&upgrade).unwrap(), &fleet));
        request_previous_builds(&mut upgrade);
        assert!(!is_unfinished_rollback(&decode(&upgrade).unwrap(), &fleet));

        set(&mut upgrade["spec"], &ByArchitecture::new());
        assert_eq!(upgrade["spec"], json!({}));
    }

    #[test]
    fn version_is_read_from_the_name_of_an_image() {
        for (name, version) in [
            ("https://example.com/v1/podium-0.2.0.efi", Some("0.2.0")),
            ("https://example.com/podium-0.2.0-arm64.efi", Some("0.2.0")),
            ("registry.example:5000/podium:10.20.30@sha256:0011", Some("10.20.30")),
            ("https://10.0.0.7/podium.efi", None),
            ("registry.example/podium@sha256:0.1.2", None),
        ] {
            assert_eq!(extract_version(name).as_deref(), version, "{name}");
        }
    }

    #[test]
    fn each_architecture_of_the_cluster_needs_exactly_one_image() {
        let both = "--arch amd64 --reference r/p:0.3.0@a --arch aarch64 --reference r/p:0.3.0@b";
        let image =
            |digest: &str| json!({"digest": digest, "reference": format!("r/p:0.3.0@{digest}")});
        let mixed = json!({"amd64": {"image": image("a")}, "arm64": {"image": image("b")}});
        assert_eq!(
            requested(both, &["amd64", "arm64"]),
            Ok(json!({"version": "0.3.0", "architectures": mixed}))
        );
        for arguments in [both, "--reference r/p:0.3.0@b"] {
            let single = json!({"version": "0.3.0", "image": image("b")});
            assert_eq!(requested(arguments, &["arm64"]), Ok(single));
        }
        for (arguments, start) in [
            (
                "--arch amd64 --reference r/p:0.3.0@a",
                "no image for the architecture arm64 (n2, n3)",
            ),
            ("--reference r/p:0.3.0@a", "no image for the architecture amd64 (n1)"),
            (
                "--arch amd64 --reference r/p:0.3.0@a --reference r/p:0.3.0@b",
                "pass --arch once for each",
            ),
            (&both.replace("amd64", "arm64"), "two images are for arm64"),
        ] {
            let error = requested(arguments, &["amd64", "arm64", "arm64"]).expect_err(start);
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn rollback_that_has_not_finished_is_repeated_and_not_reversed() {
        let release = |digest| json!({"version": "0.3.0", "image": {"digest": digest}});
        let choose = |requested, rollback_to, before| {
            let upgrade = json!({
                "metadata": {"annotations": {ROLLBACK_TO: rollback_to}},
                "spec": release(requested), "status": {"before": release(before)},
            });
            let upgrade = decode(&upgrade).unwrap();
            let releases = choose_rollback(&upgrade, &cluster(&["amd64"])).expect("a target");
            releases.map(|releases| json!(releases["amd64"].image.digest))
        };
        assert_eq!(choose("old-amd64", "old-amd64", "new-amd64"), None);
        // A finished rollback, and a failed upgrade that kubectl has requested since.
        assert_eq!(choose("new-amd64", "new-amd64", "old-amd64"), Some(json!("old-amd64")));
        assert_eq!(choose("broken", "new-amd64", "new-amd64"), Some(json!("new-amd64")));
    }

    #[test]
    fn rollback_keeps_all_fields_of_the_previous_image() {
        let image = json!({"digest": "old-amd64", "url": "https://example.com/os", "signature": null, "addedLater": 1});
        let before = json!({"version": "0.2.0", "image": image});
        let status = decode(&json!({"before": before})).unwrap();
        assert_eq!(spec(find_previous_releases(&status, &cluster(&["amd64"]))), Ok(before));
    }

    #[test]
    fn rollback_returns_each_architecture_to_its_previous_image() {
        let release = |version, digest| json!({"version": version, "image": {"digest": digest}});
        let mut upgrade = json!({"status": {"before": release("0.2.0", "old-amd64")}});
        let back = |upgrade: &Value, all: &[&str]| {
            spec(find_previous_releases(&decode(&upgrade["status"]).unwrap(), &cluster(all)))
        };
        let mixed = |arm64: Value| {
            let amd64 = json!({"image": {"digest": "old-amd64"}});
            Ok(json!({"version": "0.2.0", "architectures": {"amd64": amd64, "arm64": arm64}}))
        };
        assert_eq!(back(&upgrade, &["amd64"]), Ok(release("0.2.0", "old-amd64")));
        let joined_later = mixed(release("0.3.0", "new-arm64"));
        assert_eq!(back(&upgrade, &["amd64", "arm64"]), joined_later);
        upgrade["status"]["beforeByArchitecture"] = json!({"arm64": release("0.2.1", "old-arm64")});
        assert_eq!(back(&upgrade, &["amd64", "arm64"]), mixed(release("0.2.1", "old-arm64")));
    }
}
