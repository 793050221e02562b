//! Tests of clusters that mix CPU architectures.

use super::*;

const NO_ARM64: &str =
    "no image for arm64 (n5, n6): set one for each architecture in spec.architectures";

fn arm64(version: &str) -> OsRelease {
    let image = OsImage { digest: format!("sha256:{version}-arm64"), ..OsImage::default() };
    OsRelease { version: version.to_owned(), image }
}

/// Adds the arm64 workers n5 and n6, which run 0.1.1.
fn add_arm64(cluster: &mut Cluster) {
    for name in ["n5", "n6"] {
        let mut machine = Machine { architecture: "arm64", ..Machine::new(false) };
        machine.status.running = OsSlot { digest: arm64("0.1.1").image.digest, ..slot("0.1.1") };
        cluster.machines.insert(name, machine);
    }
}

/// A mixed cluster whose target is 0.2.0 for both architectures.
fn mixed() -> Cluster {
    let mut cluster = Cluster::new();
    add_arm64(&mut cluster);
    cluster.ask(|spec| {
        spec.image = OsImage::default();
        for (name, release) in [("amd64", release("0.2.0")), ("arm64", arm64("0.2.0"))] {
            let release = OsRelease { version: String::new(), ..release };
            spec.architectures.insert(name.to_owned(), release);
        }
    });
    cluster
}

#[test]
fn each_architecture_gets_its_own_image_and_canary() {
    let mut cluster = mixed();
    cluster.machines.remove("n4");
    cluster.run();
    assert_eq!(cluster.booted[..2], ["n5", "n2"], "n6 waits for the amd64 canary");
    assert_eq!(cluster.versions(), ["0.2.0"; 5]);
    assert_eq!(cluster.machine("n1").status.running.digest, "sha256:0.2.0");
    assert_eq!(cluster.machine("n6").status.running.digest, "sha256:0.2.0-arm64");
    assert!(cluster.is_done() && cluster.nobody_is_cordoned() && cluster.waits().is_empty());
    let status = cluster.upgrade.status.expect("a status");
    let before = [("amd64".to_owned(), release("0.1.0")), ("arm64".to_owned(), arm64("0.1.1"))];
    assert_eq!((status.updated, status.before_by_architecture), (5, before.into()));
}

#[test]
fn failure_returns_each_architecture_to_its_own_previous_image() {
    let mut cluster = mixed();
    cluster.machine("n3").fate = UpgradeOutcome::FallsBack;
    cluster.run();
    assert!(cluster.booted.starts_with(&["n4", "n5"]), "{:?}", cluster.booted);
    assert_eq!(cluster.versions(), ["0.1.0", "0.1.0", "0.1.0", "0.1.0", "0.1.1", "0.1.1"]);
    assert_eq!(cluster.machine("n5").status.running.digest, "sha256:0.1.1-arm64");
    assert!(!cluster.is_done() && cluster.nobody_is_cordoned());
}

#[test]
fn architecture_that_appears_during_the_upgrade_rolls_back_too() {
    let mut cluster = mixed();
    cluster.machine("n3").fate = UpgradeOutcome::FallsBack;
    cluster.machines.retain(|_, it| it.architecture == "amd64");
    let decision = cluster.decide();
    cluster.apply(decision);
    add_arm64(&mut cluster);
    cluster.run();
    assert!(cluster.booted.starts_with(&["n4", "n5"]), "{:?}", cluster.booted);
    assert_eq!(cluster.versions(), ["0.1.0", "0.1.0", "0.1.0", "0.1.0", "0.1.1", "0.1.1"]);
}

#[test]
fn missing_image_blocks_the_upgrade_before_any_machine_starts() {
    let mut listed = mixed();
    listed.ask(|spec| drop(spec.architectures.remove("arm64")));
    let mut single = Cluster::new();
    add_arm64(&mut single);
    single.machine("n4").status.other = Some(slot("0.2.0"));
    for mut cluster in [listed, single] {
        cluster.run();
        assert_eq!(cluster.waits(), [NO_ARM64]);
        assert!(cluster.machines.values().all(|it| it.order.is_none()) && !cluster.is_done());
    }
}

#[test]
fn image_of_unknown_architecture_is_sent_to_no_machine() {
    let mut cluster = Cluster::new();
    add_arm64(&mut cluster);
    cluster.run();
    assert_eq!(cluster.waits().len(), 2, "{:?}", cluster.waits());
    assert!(cluster.machines.values().all(|it| it.order.is_none()) && !cluster.is_done());
}

#[test]
fn architecture_that_joins_after_an_upgrade_is_left_alone() {
    let mut cluster = Cluster::new();
    cluster.run();
    add_arm64(&mut cluster);
    cluster.machines.insert("n7", Machine::new(false));
    cluster.run();
    assert_eq!(cluster.versions()[4..], ["0.1.1", "0.1.1", "0.2.0"]);
    assert_eq!(cluster.waits(), [NO_ARM64]);
    assert!(cluster.is_done() && cluster.machine("n5").order.is_none());
}
