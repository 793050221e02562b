//! Tests of clusters whose machines run different builds of one version.

use super::*;

const OWN: &str = "sha256:0.1.0-cloud";
const COMMON: &str = "sha256:0.1.0";

/// The canary n4 runs its own build of 0.1.0.
fn with_own_build() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.machine("n4").status.running.digest = OWN.to_owned();
    cluster
}

fn digests(cluster: &Cluster) -> Vec<&str> {
    cluster.machines.values().map(|machine| machine.status.running.digest.as_str()).collect()
}

fn request_rollback(cluster: &mut Cluster) {
    let substitutes = cluster.upgrade.status.clone().expect("a status").before_substitutes;
    cluster.ask(|spec| {
        want(spec, "0.1.0");
        spec.substitutes = substitutes;
    });
}

#[test]
fn failure_returns_each_machine_to_its_own_build() {
    let mut cluster = with_own_build();
    cluster.machine("n3").fate = UpgradeOutcome::FallsBack;
    cluster.run();
    assert_eq!(cluster.booted[0], "n4");
    assert_eq!(digests(&cluster), [COMMON, COMMON, COMMON, OWN]);
    assert!(cluster.nobody_is_cordoned());
}

#[test]
fn requested_rollback_returns_each_machine_to_its_own_build() {
    let mut cluster = with_own_build();
    cluster.run();
    request_rollback(&mut cluster);
    cluster.run();
    assert_eq!(digests(&cluster), [COMMON, COMMON, COMMON, OWN]);
    assert!(cluster.is_done() && cluster.nobody_is_cordoned());

    // The substitute is still in the spec, and does not apply to another image.
    cluster.ask(|spec| want(spec, "0.3.0"));
    cluster.run();
    assert_eq!(digests(&cluster), ["sha256:0.3.0"; 4]);
}

#[test]
fn machine_that_has_lost_its_own_build_gets_the_common_one() {
    let mut cluster = with_own_build();
    cluster.run();
    cluster.machine("n4").status.other = None;
    request_rollback(&mut cluster);
    cluster.run();
    assert_eq!(digests(&cluster), [COMMON; 4]);
    assert!(cluster.is_done());
}
