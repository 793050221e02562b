//! Tests of CA rotation and admin key rotation.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{Rig, Scenario};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("kubectl_goes_on_with_an_authority_that_was_dropped", another_authority),
    ("a_revoked_administrator_is_cut_off_and_the_next_gets_in", another_administrator),
];

fn another_authority(rig: &mut Rig) -> anyhow::Result<()> {
    let told = |rig: &Rig| rig.field("default", "configmap/kube-root-ca.crt", r".data.ca\.crt");
    let (old, kubeconfig) = (told(rig)?, rig.cluster.layout().kubeconfig());
    let before = kubeconfig.with_extension("before");
    std::fs::copy(&kubeconfig, &before)?;
    let said = rig.podium(&["rotate", "authority", "--now"])?;
    ensure!(said.contains("kubeconfig is renewed"), "{said}");
    rig.until("pods to be told the new authority alone", |rig| {
        let new = told(rig)?;
        Ok((new.contains("CERTIFICATE") && !new.contains(&old)).then_some(()))
    })?;
    let before = before.to_str().context("a path")?;
    rig.kubectl.run(&["--kubeconfig", before, "get", "nodes"]).map(drop)
}

fn another_administrator(rig: &mut Rig) -> anyhow::Result<()> {
    let file = rig.cluster.layout().machine_config();
    let (config, old) = (std::fs::read_to_string(&file)?, rig.cluster.api()?);
    let session = old.session_within(Duration::from_secs(120))?;
    let watch = session.watch("/api/v1/namespaces?watch=1&fieldSelector=metadata.name%3Dnone")?;
    let mut watch = watch.map_err(|code| anyhow::anyhow!("no watch: {code}"))?;
    rig.podium(&["rotate", "admin"])?;
    // Restore the machine config with the old key, which the machine keeps using.
    std::fs::write(&file, config)?;
    let waited = std::time::Instant::now();
    let event = watch.next_event().ok().flatten();
    ensure!(event.is_none() && waited.elapsed().as_secs() < 60, "the watch goes on: {event:?}");
    ensure!(old.get("/api").is_err(), "the old key gets in");
    rig.kubectl.run(&["get", "nodes"]).map(drop)
}
