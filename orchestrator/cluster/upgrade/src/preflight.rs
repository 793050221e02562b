//! OS upgrade preflight checks, without I/O. Each failure reports a finding and a remedy;
//! docs/operate/how-upgrades-work.md lists them.
//!
//! Checks run cheapest first: the request, the image header, then the whole image. Nothing is written to the boot
//! partition until all pass.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_controllers::machines::cluster_upgrade::check_quorum_without;
use podium_images::{Digest, Platform};
use podium_init::os_image::{Manifest, OsImageId, OsVersion, signed_line};
use podium_init::protocol::SlotsStatus;
use podium_types::version_gate::Version;
use podium_types::{OsImage, OsRefusal};
use ring::signature::{ED25519, UnparsedPublicKey};

use crate::losses::{self, Loss};
use crate::previous_image::PreviousImage;
use crate::usage::Usage;

/// The machine state that an image is checked against.
#[derive(Clone, Debug)]
pub(crate) struct PreflightInputs {
    /// The machine's name.
    pub(crate) name: String,
    /// The running image.
    pub(crate) running: OsImageId,
    /// Its manifest. Without one, the check `fallback` fails.
    pub(crate) running_manifest: Option<Arc<Manifest>>,
    pub(crate) usage: Usage,
    pub(crate) slots: SlotsStatus,
    /// Trusted Ed25519 signing keys from the machine config, if any.
    pub(crate) keys: Vec<[u8; 32]>,
    pub(crate) previous_image: Option<PreviousImage>,
    /// The format version (level) of the machine config.
    pub(crate) config: u32,
    /// The feature level (store format version) of the cluster state.
    pub(crate) store: u32,
    /// Drivers of the disks and network interfaces in use, each with a device that needs it.
    pub(crate) drivers: BTreeMap<String, String>,
    /// Whether the machine booted by BIOS.
    pub(crate) is_bios: bool,
    /// Space available on the boot partition.
    pub(crate) slot_bytes: u64,
    /// Memory available to buffer the image.
    pub(crate) memory_bytes: u64,
    /// Whether the running version is a valid rollback target, or the reason why not.
    pub(crate) fallback: Result<(), String>,
    /// All voters and whether each is Ready. Empty if the machine will not reboot.
    pub(crate) voters: Vec<(String, bool)>,
}

impl PreflightInputs {
    /// Whether a reboot into this image returns to the one that ran before.
    pub(crate) fn is_rollback(&self, image: &OsImage) -> bool {
        self.previous_image.as_ref().is_some_and(|previous| previous.digest == image.digest)
    }

    /// Lists what the machine would lose with the image that has this manifest.
    pub(crate) fn find_losses(&self, next: &Manifest) -> Vec<Loss> {
        let running = self.running_manifest.as_ref();
        running.map(|running| losses::find(running, next, &self.usage)).unwrap_or_default()
    }
}

pub(crate) fn refusal(check: &str, found: impl Into<String>, advice: &str) -> OsRefusal {
    OsRefusal { check: check.to_owned(), found: found.into(), advice: advice.to_owned() }
}

/// Runs the checks that need no download. `version` is the requested version, if any.
pub(crate) fn check_request(
    image: &OsImage,
    version: Option<&str>,
    machine: &PreflightInputs,
) -> Vec<OsRefusal> {
    let parse_error = version.and_then(|version| version.parse::<OsVersion>().err());
    let version = parse_error
        .map(|error| refusal("version", error.to_string(), "specify the image's own version"));
    let fallback = machine.fallback.clone().map_err(|finding| {
        let advice = "wait until the running version is blessed, after 30 s of health, and repeat the command; if it is damaged, install another version in the other slot";
        refusal("fallback", finding, advice)
    });
    let quorum = check_quorum_without(&machine.name, &machine.voters).map_err(|finding| {
        refusal("quorum", finding, "wait for the unavailable voter, or bring it back")
    });
    // The boot loader falls back to that image anyway, and the cluster knows no signature of the one that was first
    // installed.
    let previous = machine.previous_image.as_ref().filter(|_| machine.is_rollback(image));
    let is_exempt = previous.is_some_and(|previous| !previous.needs_signature);
    let keys = if is_exempt { &[] } else { machine.keys.as_slice() };
    [check_firmware(&machine.slots), check_signature(image, keys), version]
        .into_iter()
        .chain([fallback.err(), quorum.err()])
        .flatten()
        .collect()
}

/// Rejects a machine that cannot roll back.
fn check_firmware(slots: &SlotsStatus) -> Option<OsRefusal> {
    match (&slots.trouble, &slots.partition) {
        (Some(trouble), _) => Some(refusal(
            "firmware",
            trouble.clone(),
            "the machine keeps its current version until this is fixed",
        )),
        (None, None) => {
            Some(refusal("firmware", "the machine's slots are not known yet", "try again soon"))
        }
        (None, Some(_)) => None,
    }
}

/// Verifies the signature. Also rejects a malformed digest, which could not be compared with anything.
pub(super) fn check_signature(image: &OsImage, keys: &[[u8; 32]]) -> Option<OsRefusal> {
    let Some(digest) = parse_sha256(&image.digest) else {
        let finding = format!("{:?} is not a valid image digest", image.digest);
        return Some(refusal(
            "digest",
            finding,
            "specify it as sha256: followed by 64 hexadecimal digits",
        ));
    };
    if keys.is_empty() {
        return None;
    }
    let advice = "sign it with a key in cluster.upgradeKeys: `podium image sign --key FILE IMAGE`";
    let Some(signature) = image.signature.as_deref().filter(|signature| !signature.is_empty())
    else {
        return Some(refusal("signature", "the image is not signed", advice));
    };
    let line = signed_line(&digest);
    // A signature that is not base64 becomes empty, which no key verifies.
    let signature = STANDARD.decode(signature).unwrap_or_default();
    let has_signed = |key: &[u8; 32]| {
        UnparsedPublicKey::new(&ED25519, key).verify(line.as_bytes(), &signature).is_ok()
    };
    let finding = format!("none of the cluster's {} keys has signed the image", keys.len());
    (!keys.iter().any(has_signed)).then(|| refusal("signature", finding, advice))
}

fn parse_sha256(digest: &str) -> Option<[u8; 32]> {
    let digest: Digest = digest.parse().ok()?;
    let mut bytes = [0; 32];
    for (byte, digits) in bytes.iter_mut().zip(digest.hex().as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    }
    Some(bytes)
}

/// Rejects the image that is already running. An image of the same version needs a different build ID, or the machine
/// could not tell after booting which slot it is in.
fn check_not_running(image: OsImageId, machine: &PreflightInputs) -> Option<OsRefusal> {
    let running = machine.running;
    let is_same = image == running || image == OsImageId { build: None, ..running };
    let advice = "use another version, or a build with different contents";
    is_same.then(|| refusal("version", format!("{image} is already running"), advice))
}

/// Checks the image's manifest. `bytes` is the image size, if known.
pub(crate) fn check_manifest(
    manifest: &Manifest,
    version: Option<&str>,
    bytes: Option<u64>,
    machine: &PreflightInputs,
) -> Vec<OsRefusal> {
    let image_version = manifest.version;
    let version = match version.filter(|version| **version != *image_version.to_string()) {
        Some(requested) => {
            let finding = format!("the image is {image_version}, and {requested} was asked for");
            Some(refusal("version", finding, "specify the image's own version"))
        }
        None => check_not_running(manifest.id(), machine),
    };
    let host = Platform::host().architecture;
    let architecture = (manifest.architecture != host).then(|| {
        let finding =
            format!("the image is for {}, but the machine is {host}", manifest.architecture);
        refusal("architecture", finding, "use the image for this CPU architecture")
    });
    let config = (manifest.config < machine.config).then(|| {
        let finding = format!(
            "the image reads machine configs of level {}, and this one is of level {}",
            manifest.config, machine.config
        );
        refusal("config", finding, "use a later version")
    });
    let store = (manifest.store < machine.store).then(|| {
        let finding = format!(
            "the image reads the cluster's state at level {}, which is written at level {}",
            manifest.store, machine.store
        );
        refusal("store", finding, "use a later version")
    });
    let bios = (machine.is_bios && !manifest.bios).then(|| {
        let finding = "the machine boots by BIOS, and the image only by UEFI";
        refusal("firmware", finding, "use version 0.4.0 or later")
    });
    let drivers = check_drivers(manifest, &machine.drivers);
    let space = bytes.and_then(|bytes| check_space(bytes, machine));
    let gateway = check_gateway(image_version, &machine.usage);
    let volumes = check_volumes(image_version, &machine.usage);
    [version, architecture, bios, config, store, gateway, volumes, drivers, space]
        .into_iter()
        .flatten()
        .collect()
}

/// Rejects a release whose gateway would serve a route without its protection.
fn check_gateway(version: OsVersion, usage: &Usage) -> Option<OsRefusal> {
    let is_earlier = Version::parse(&version.to_string())
        .is_some_and(|version| version < Version::PROTECTED_ROUTES);
    let protection = usage.protected_route.as_ref().filter(|_| is_earlier)?;
    let advice = "delete that object and the routes that it protects, or use a later version";
    Some(refusal(
        "gateway",
        format!("{version} would ignore {protection}, and serve its routes to everyone"),
        advice,
    ))
}

/// Rejects a release whose machines would take a shared volume from each other.
fn check_volumes(version: OsVersion, usage: &Usage) -> Option<OsRefusal> {
    let is_earlier = Version::parse(&version.to_string())
        .is_some_and(|version| version < Version::SHARED_VOLUMES);
    let claim = usage.shared_claim.as_ref().filter(|_| is_earlier)?;
    Some(refusal(
        "volumes",
        format!("{version} cannot share the volume of PVC {claim} between nodes"),
        "copy its files to a ReadWriteOnce claim and delete it, or use a later version",
    ))
}

/// Rejects an image that lacks a driver which this machine uses. `used` maps each such driver to a device that needs
/// it.
fn check_drivers(manifest: &Manifest, used: &BTreeMap<String, String>) -> Option<OsRefusal> {
    // The kernel treats dashes and underscores in module names as equal.
    let normalize = |name: &str| name.replace('-', "_");
    let has_driver =
        |driver: &str| manifest.drivers.iter().any(|listed| normalize(listed) == normalize(driver));
    let missing = used.iter().filter(|(driver, _)| !has_driver(driver));
    let missing: Vec<String> =
        missing.map(|(driver, device)| format!("{driver} (for {device})")).collect();
    let finding = format!("the image does not have {}", missing.join(", "));
    (!missing.is_empty()).then(|| {
        refusal(
            "drivers",
            finding,
            "use an image with drivers for this machine's disks and network interfaces",
        )
    })
}

/// Rejects an image that lacks something which the machine uses, unless that loss is `accepted`. A rollback and an image
/// without a build record only cause [warnings](losses::list_warnings).
pub(crate) fn check_losses(
    manifest: &Manifest,
    image: &OsImage,
    accepted: &[String],
    machine: &PreflightInputs,
) -> Option<OsRefusal> {
    if machine.is_rollback(image) || manifest.record.is_none() {
        return None;
    }
    let mut used = machine.find_losses(manifest);
    used.retain(Loss::is_in_use);
    let refused = used.iter().filter(|loss| !accepted.contains(&loss.name()));
    let refused: Vec<String> = refused.map(Loss::describe).collect();
    if refused.is_empty() {
        return None;
    }
    let names: Vec<String> = used.iter().map(Loss::name).collect();
    let advice = format!(
        "build the image with `--like {}`, or upgrade with `--accept-loss {}`",
        machine.name,
        names.join(",")
    );
    Some(refusal("loss", format!("the image lacks {}", refused.join(", ")), &advice))
}

/// Checks that an image of this size fits in the boot partition and in memory.
pub(crate) fn check_space(bytes: u64, machine: &PreflightInputs) -> Option<OsRefusal> {
    let (location, free, advice) = match bytes {
        _ if bytes > machine.slot_bytes => {
            ("the boot partition", machine.slot_bytes, "use a smaller image")
        }
        _ if bytes > machine.memory_bytes => {
            ("memory", machine.memory_bytes, "run fewer pods on the machine during the upgrade")
        }
        _ => return None,
    };
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let size = mebibytes(bytes);
    let free = mebibytes(free);
    let finding = format!("the image needs {size:.1} MiB, and {location} has {free:.1} MiB free");
    Some(refusal("room", finding, advice))
}

#[cfg(test)]
mod tests;
