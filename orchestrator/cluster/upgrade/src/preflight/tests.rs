use podium_init::os_image::{BuildId, BuildRecord};
use ring::signature::{Ed25519KeyPair, KeyPair as _};

use super::*;

const SHA256: [u8; 32] = [0xab; 32];

fn key(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("a key")
}

fn public(seed: u8) -> [u8; 32] {
    key(seed).public_key().as_ref().try_into().expect("32 bytes")
}

fn image() -> OsImage {
    OsImage { digest: format!("sha256:{}", "ab".repeat(32)), ..OsImage::default() }
}

fn signed(seed: u8, sha256: [u8; 32]) -> OsImage {
    let signature = key(seed).sign(signed_line(&sha256).as_bytes());
    OsImage { signature: Some(STANDARD.encode(signature)), ..image() }
}

/// A machine with a disk that runs 0.1.0.
fn machine() -> PreflightInputs {
    PreflightInputs {
        name: "n1".to_owned(),
        running: OsImageId { version: "0.1.0".parse().expect("a version"), build: None },
        running_manifest: None,
        usage: Usage::default(),
        slots: SlotsStatus { partition: Some("/dev/vda1".into()), ..SlotsStatus::default() },
        keys: Vec::new(),
        previous_image: None,
        config: 1,
        store: 2,
        drivers: BTreeMap::from([("virtio_blk".to_owned(), "vda".to_owned())]),
        is_bios: false,
        slot_bytes: 60 << 20,
        memory_bytes: 50 << 20,
        fallback: Ok(()),
        voters: ["n1", "n2", "n3"].map(|name| (name.to_owned(), true)).into(),
    }
}

/// A manifest for 0.2.0 on the host architecture.
fn manifest() -> Manifest {
    Manifest {
        version: "0.2.0".parse().expect("a version"),
        build: Some(BuildId(1)),
        architecture: Platform::host().architecture,
        config: 1,
        store: 2,
        drivers: ["virtio-blk", "nvme"].map(str::to_owned).into(),
        bios: false,
        contents: BTreeMap::new(),
        record: Some(BuildRecord::default()),
    }
}

/// An upgrade to 0.2.0.
#[derive(Clone)]
struct Upgrade {
    image: OsImage,
    version: &'static str,
    manifest: Manifest,
    bytes: u64,
    machine: PreflightInputs,
}

/// Returns the failed checks and their findings.
fn refusals(upgrade: &Upgrade) -> Vec<(String, String)> {
    let Upgrade { image, version, manifest, bytes, machine } = upgrade;
    let mut all = check_request(image, Some(version), machine);
    all.extend(check_manifest(manifest, Some(version), Some(*bytes), machine));
    all.into_iter().map(|it| (it.check, it.found)).collect()
}

fn good() -> Upgrade {
    let (image, manifest, machine) = (image(), manifest(), machine());
    Upgrade { image, version: "0.2.0", manifest, bytes: 23 << 20, machine }
}

#[test]
fn valid_unsigned_and_signed_upgrades_pass() {
    assert_eq!(refusals(&good()), []);
    let keys = vec![public(1), public(2)];
    let machine = PreflightInputs { keys, ..machine() };
    assert_eq!(refusals(&Upgrade { image: signed(2, SHA256), machine, ..good() }), []);
}

/// Covers failures in the request and the image header. Those that need the whole image are in `receive/tests.rs`.
#[test]
fn each_invalid_upgrade_fails_its_check() {
    type Corruption = fn(&mut Upgrade);
    let cases: [(&str, &str, Corruption); 18] = [
        ("firmware", "the machine boots by BIOS, and the image only by UEFI", |case| {
            case.machine.is_bios = true;
        }),
        ("firmware", "it was not started by UEFI", |it| {
            it.machine.slots.trouble = Some("it was not started by UEFI".to_owned());
        }),
        ("firmware", "not known yet", |it| it.machine.slots.partition = None),
        ("digest", "\"0.2.0\" is not a valid image digest", |it| {
            it.image.digest = "0.2.0".to_owned();
        }),
        ("signature", "not signed", |it| it.machine.keys = vec![public(1)]),
        ("signature", "none of the cluster's 1 keys", |it| {
            (it.machine.keys, it.image) = (vec![public(1)], signed(2, SHA256));
        }),
        ("signature", "none of the cluster's 1 keys", |it| {
            (it.machine.keys, it.image) = (vec![public(1)], signed(1, [7; 32]));
        }),
        ("fallback", "0.1.0 is not blessed", |it| {
            it.machine.fallback = Err("0.1.0 is not blessed yet".to_owned());
        }),
        ("quorum", "the voter n3 is unavailable", |it| it.machine.voters[2].1 = false),
        ("version", "the image is 0.3.0, and 0.2.0 was asked for", |it| {
            it.manifest.version = "0.3.0".parse().expect("a version");
        }),
        ("version", "is already running", |it| {
            it.machine.running = it.manifest.id();
        }),
        ("architecture", "the image is for vax", |it| it.manifest.architecture = "vax".to_owned()),
        ("config", "level 1, and this one is of level 2", |it| it.machine.config = 2),
        ("store", "level 1, which is written at level 2", |it| it.manifest.store = 1),
        ("drivers", "the image does not have virtio_blk (for vda)", |it| {
            it.manifest.drivers.remove("virtio-blk");
        }),
        ("room", "61.0 MiB, and the boot partition has 60.0 MiB free", |it| {
            it.bytes = 61 << 20;
        }),
        ("room", "51.0 MiB, and memory has 50.0 MiB free", |it| it.bytes = 51 << 20),
        ("version", "is not a valid version", |it| it.version = "next"),
    ];
    for (check, found, harm) in cases {
        let mut upgrade = good();
        harm(&mut upgrade);
        let refused = refusals(&upgrade);
        assert!(!refused.is_empty(), "{check}: {found}");
        assert!(refused.iter().all(|(by, _)| by == check), "{check}: {refused:?}");
        assert!(refused.iter().any(|(_, said)| said.contains(found)), "{found}: {refused:?}");
    }
}

#[test]
fn quorum_check_skips_workers_and_upgrades_without_reboot() {
    let mut upgrade = good();
    upgrade.machine.voters[2].1 = false;
    upgrade.machine.name = "n4".to_owned();
    assert_eq!(refusals(&upgrade), []);
    upgrade.machine.name = "n1".to_owned();
    upgrade.machine.voters.clear();
    assert_eq!(refusals(&upgrade), []);
}

#[test]
fn image_store_level_matches_supported_feature_level() {
    let reads = podium_store::FeatureLevel::SUPPORTED.0;
    assert_eq!(podium_init::os_image::STORE_LEVEL, reads);
}

#[test]
fn running_version_is_accepted_only_with_another_build_id() {
    let mut upgrade = good();
    upgrade.machine.running = upgrade.manifest.id();
    for (build, is_accepted) in [(Some(2), true), (Some(1), false), (None, false)] {
        upgrade.manifest.build = build.map(BuildId);
        assert_eq!(refusals(&upgrade).is_empty(), is_accepted, "{build:?}");
    }
}

fn previous(digest: String, needs_signature: bool) -> PreviousImage {
    PreviousImage { digest, needs_signature }
}

#[test]
fn rollback_to_the_image_that_ran_before_needs_a_signature_only_after_a_key_was_removed() {
    let mut upgrade = good();
    upgrade.machine.keys = vec![[7; 32]];
    upgrade.machine.previous_image = Some(previous(format!("sha256:{}", "cd".repeat(32)), false));
    assert_eq!(refusals(&upgrade)[0].0, "signature");
    upgrade.machine.previous_image = Some(previous(upgrade.image.digest.clone(), true));
    assert_eq!(refusals(&upgrade)[0].0, "signature");
    upgrade.machine.previous_image = Some(previous(upgrade.image.digest.clone(), false));
    assert_eq!(refusals(&upgrade), []);
}

#[test]
fn loss_of_a_used_module_is_refused_unless_accepted_or_a_rollback() {
    let mut running = manifest();
    running.drivers.extend(["cp210x", "tcp_bbr", "unused"].map(str::to_owned));
    let mut machine = PreflightInputs { running_manifest: Some(Arc::new(running)), ..machine() };
    for (module, user) in [("cp210x", "the device 1-2"), ("tcp_bbr", "machine.modules")] {
        machine.usage.modules.insert(module.to_owned(), user.to_owned());
    }
    let accepted = ["module/cp210x", "module/tcp_bbr"].map(str::to_owned);
    let expected = refusal(
        "loss",
        "the image lacks module/tcp_bbr (used by machine.modules)",
        "build the image with `--like n1`, or upgrade with `--accept-loss module/cp210x,module/tcp_bbr`",
    );
    assert_eq!(check_losses(&manifest(), &image(), &accepted[..1], &machine), Some(expected));
    assert_eq!(check_losses(&manifest(), &image(), &accepted, &machine), None);
    let unrecorded = Manifest { record: None, ..manifest() };
    assert_eq!(check_losses(&unrecorded, &image(), &[], &machine), None);
    machine.previous_image = Some(previous(image().digest, false));
    assert_eq!(check_losses(&manifest(), &image(), &[], &machine), None);
}

#[test]
fn release_without_shared_volumes_is_refused_while_one_exists() {
    let mut upgrade = good();
    upgrade.machine.usage.shared_claim = Some("shop/media".to_owned());
    let finding = "0.2.0 cannot share the volume of PVC shop/media between nodes";
    assert_eq!(refusals(&upgrade), [("volumes".to_owned(), finding.to_owned())]);
    upgrade.version = "0.5.0";
    upgrade.manifest.version = upgrade.version.parse().expect("a version");
    assert_eq!(refusals(&upgrade), []);
}

#[test]
fn release_that_would_open_a_protected_route_is_refused() {
    let mut upgrade = good();
    upgrade.machine.usage.protected_route = Some("the AccessPolicy shop/login".to_owned());
    let finding =
        "0.2.0 would ignore the AccessPolicy shop/login, and serve its routes to everyone";
    assert_eq!(refusals(&upgrade), [("gateway".to_owned(), finding.to_owned())]);
    upgrade.version = "0.5.0";
    upgrade.manifest.version = upgrade.version.parse().expect("a version");
    assert_eq!(refusals(&upgrade), []);
}
