//! Whether a machine takes an image: every check that fails, what it has found, and what to do. Pure; docs/upgrades.md has the list.
//!
//! They are made in the order of what they cost: of the order alone, of the image's head, of all of it. Nothing is written to the
//! boot partition before all have passed.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_controllers::cluster_upgrade::can_spare;
use podium_images::{Digest, Platform};
use podium_init::os_image::{Manifest, OsImageId, OsVersion, signed_line};
use podium_init::protocol::SlotsStatus;
use podium_types::{OsImage, OsRefusal};
use ring::signature::{ED25519, UnparsedPublicKey};

/// What a machine holds against an image.
#[derive(Clone, Debug)]
pub(crate) struct PreflightInputs {
    /// Its name.
    pub(crate) name: String,
    /// What it runs.
    pub(crate) running: OsImageId,
    /// Whether it has slots.
    pub(crate) slots: SlotsStatus,
    /// Whose signatures count, if the machine config names anybody: Ed25519 public keys.
    pub(crate) keys: Vec<[u8; 32]>,
    /// As which level its config is written…
    pub(crate) config: u32,
    /// …and the cluster's state.
    pub(crate) store: u32,
    /// The drivers of disks and links in use, and what each is for.
    pub(crate) drivers: BTreeMap<String, String>,
    /// How much the boot partition takes.
    pub(crate) slot_bytes: u64,
    /// How much can be kept in memory until it is there.
    pub(crate) memory_bytes: u64,
    /// Whether what runs can be fallen back to.
    pub(crate) fallback: Result<(), String>,
    /// All who vote in the store, and whether each serves; nobody if the machine does not go down for this.
    pub(crate) voters: Vec<(String, bool)>,
}

pub(crate) fn refusal(check: &str, found: impl Into<String>, advice: &str) -> OsRefusal {
    OsRefusal { check: check.to_owned(), found: found.into(), advice: advice.to_owned() }
}

/// Of what is known before anything is fetched. `version`: the one that was asked for, if one was.
pub(crate) fn of_order(
    image: &OsImage,
    version: Option<&str>,
    machine: &PreflightInputs,
) -> Vec<OsRefusal> {
    let version = version.and_then(|version| version.parse::<OsVersion>().err());
    let version =
        version.map(|error| refusal("version", error.to_string(), "name the image's own version"));
    let fallback = machine.fallback.clone().map_err(|found| {
        let advice = "wait until it is blessed; one that is damaged is repaired by another version in the other slot";
        refusal("fallback", found, advice)
    });
    let quorum = can_spare(&machine.name, &machine.voters)
        .map_err(|found| refusal("quorum", found, "wait for it, or bring it back"));
    [firmware(&machine.slots), signature(image, &machine.keys), version]
        .into_iter()
        .chain([fallback.err(), quorum.err()])
        .flatten()
        .collect()
}

/// A machine that cannot fall back is not upgraded.
fn firmware(slots: &SlotsStatus) -> Option<OsRefusal> {
    match (&slots.trouble, &slots.partition) {
        (Some(trouble), _) => {
            Some(refusal("firmware", trouble.clone(), "until then it keeps its version"))
        }
        (None, None) => {
            Some(refusal("firmware", "the machine's slots are not known yet", "try again soon"))
        }
        (None, Some(_)) => None,
    }
}

/// Also refuses what is no digest: nothing could be compared with it.
pub(super) fn signature(image: &OsImage, keys: &[[u8; 32]]) -> Option<OsRefusal> {
    let Some(digest) = sha256_of(&image.digest) else {
        let found = format!("{:?} is no digest of an image", image.digest);
        return Some(refusal("digest", found, "name it as sha256: and 64 hexadecimal digits"));
    };
    if keys.is_empty() {
        return None;
    }
    let advice = "sign it by a key of cluster.upgradeKeys: podium image sign --key FILE IMAGE";
    let Some(signature) = image.signature.as_deref().filter(|it| !it.is_empty()) else {
        return Some(refusal("signature", "the image is not signed", advice));
    };
    let (line, signature) = (signed_line(&digest), STANDARD.decode(signature).unwrap_or_default());
    let is_by = |key: &[u8; 32]| {
        UnparsedPublicKey::new(&ED25519, key).verify(line.as_bytes(), &signature).is_ok()
    };
    let found = format!("none of the cluster's {} keys has signed the image", keys.len());
    (!keys.iter().any(is_by)).then(|| refusal("signature", found, advice))
}

fn sha256_of(digest: &str) -> Option<[u8; 32]> {
    let digest: Digest = digest.parse().ok()?;
    let mut bytes = [0; 32];
    for (byte, digits) in bytes.iter_mut().zip(digest.hex().as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    }
    Some(bytes)
}

/// An image of the running version needs a build ID of its own, or it could not find its slot after booting.
fn is_another(image: OsImageId, machine: &PreflightInputs) -> Option<OsRefusal> {
    let running = machine.running;
    let is_same = image == running || image == OsImageId { build: None, ..running };
    let advice = "use another version, or a build with different contents";
    is_same.then(|| refusal("version", format!("{image} is already running"), advice))
}

/// Of what an image says in its head. `bytes`: how long it is, if that is known.
pub(crate) fn of_image(
    manifest: &Manifest,
    version: Option<&str>,
    bytes: Option<u64>,
    machine: &PreflightInputs,
) -> Vec<OsRefusal> {
    let own = manifest.version;
    let version = match version.filter(|version| **version != *own.to_string()) {
        Some(asked) => {
            let found = format!("the image is {own}, and {asked} was asked for");
            Some(refusal("version", found, "name the image's own version"))
        }
        None => is_another(manifest.id(), machine),
    };
    let host = Platform::host().architecture;
    let architecture = (manifest.architecture != host).then(|| {
        let found = format!("it is for {}, and the machine is {host}", manifest.architecture);
        refusal("architecture", found, "take the image for this processor")
    });
    let config = (manifest.config < machine.config).then(|| {
        let found = format!(
            "it reads machine configs of level {}, and this one is of level {}",
            manifest.config, machine.config
        );
        refusal("config", found, "take a later version")
    });
    let store = (manifest.store < machine.store).then(|| {
        let found = format!(
            "it reads the cluster's state at level {}, which is written at level {}",
            manifest.store, machine.store
        );
        refusal("store", found, "take a later version")
    });
    let found = [version, architecture, config, store, drivers(manifest, &machine.drivers)];
    found.into_iter().flatten().chain(bytes.and_then(|bytes| room(bytes, machine))).collect()
}

fn drivers(manifest: &Manifest, used: &BTreeMap<String, String>) -> Option<OsRefusal> {
    // The kernel takes both for the same name.
    let plain = |name: &str| name.replace('-', "_");
    let has = |driver: &str| manifest.drivers.iter().any(|it| plain(it) == plain(driver));
    let missing = used.iter().filter(|(driver, _)| !has(driver));
    let missing: Vec<String> =
        missing.map(|(driver, device)| format!("{driver} (for {device})")).collect();
    let found = format!("it does not have {}", missing.join(", "));
    (!missing.is_empty()).then(|| {
        refusal(
            "drivers",
            found,
            "take an image with the drivers of this machine's disks and links",
        )
    })
}

/// Whether so many bytes fit, into a slot and into memory.
pub(crate) fn room(bytes: u64, machine: &PreflightInputs) -> Option<OsRefusal> {
    let (where_to, free, advice) = match bytes {
        _ if bytes > machine.slot_bytes => {
            ("the boot partition", machine.slot_bytes, "take a smaller image")
        }
        _ if bytes > machine.memory_bytes => {
            ("memory", machine.memory_bytes, "let the machine run fewer pods meanwhile")
        }
        _ => return None,
    };
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let (size, free) = (mebibytes(bytes), mebibytes(free));
    let found = format!("it has {size:.1} MiB, and {where_to} has room for {free:.1} MiB");
    Some(refusal("room", found, advice))
}

#[cfg(test)]
mod tests;
