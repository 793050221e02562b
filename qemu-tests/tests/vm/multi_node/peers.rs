//! Tests of peer-to-peer image pulls and cluster-wide node metrics.

use anyhow::{Context as _, ensure};
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario};
use serde_json::json;

pub(crate) const SCENARIOS: [Scenario; 2] = [
    ("a layer that the registry has lost comes from a neighbour", a_layer_comes_from_a_neighbour),
    ("one machine tells what all use", one_tells_what_all_use),
];

fn a_layer_comes_from_a_neighbour(rig: &mut Rig) -> anyhow::Result<()> {
    const IMAGE: &str = "library/lent";
    let run_on = |rig: &Rig, node: &str| {
        let place = format!("--overrides={}", json!({"spec": {"nodeName": node}}));
        rig.kubectl.run(&[
            "run",
            "lent",
            "--image",
            IMAGE,
            "--restart=Never",
            &place,
            "--",
            "true",
        ])?;
        rig.kubectl.run(&[
            "wait",
            "--for=jsonpath={.status.phase}=Succeeded",
            "pod/lent",
            POD_LIMIT,
        ])?;
        rig.kubectl.run(&["delete", "pod", "lent"])
    };
    let label = getrandom::u64()?.to_string();
    let image = content::labelled(&rig.cluster.layout().cache(), IMAGE, &label)?;
    let registry = rig.cluster.registry().context("the rig has a registry")?;
    registry.push(&image)?;
    // The other blobs are configurations, which have some hundred bytes.
    let mut layers = registry.blobs(IMAGE)?;
    layers.retain(|_, file| file.metadata().is_ok_and(|file| file.len() > 100_000));
    ensure!(!layers.is_empty(), "the registry has no layer");
    run_on(rig, "n1")?;
    layers.values().try_for_each(|file| std::fs::write(file, "lost"))?;
    rig.until("n1 to say that it has the image", |rig| {
        Ok(rig.kubectl.run(&["get", "node", "n1", "-o", "json"])?.contains(IMAGE).then_some(()))
    })?;
    run_on(rig, "n2").map(drop)
}

fn one_tells_what_all_use(rig: &mut Rig) -> anyhow::Result<()> {
    rig.until("the metrics of three nodes", |rig| {
        Ok((rig.list("/apis/metrics.k8s.io/v1beta1/nodes")?.len() == 3).then_some(()))
    })
}
