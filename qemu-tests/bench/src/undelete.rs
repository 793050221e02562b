//! `podium undelete` of 5,000 objects, beside `kubectl create` of the same objects.

use std::time::Instant;

use anyhow::ensure;
use podium_qemu_tests::scenario::Rig;
use serde_json::json;

use super::Bench;
use super::statistics::{Table, median, spread};

const OBJECTS: usize = 5000;
const ROUNDS: usize = 3;
const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps?labelSelector=app";

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let rig = Rig::boot(&bench.native_options("undelete", 1)?)?;
    let build = |number: usize| {
        let metadata = json!({"name": format!("settings-{number}"), "namespace": "shop", "labels": {"app": "shop"}});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"text": "x".repeat(1024)}}).to_string()
    };
    let file = rig.cluster.layout().cluster().join("objects.json").display().to_string();
    std::fs::write(&file, (0..OBJECTS).map(build).collect::<String>())?;
    let time = |run: &dyn Fn() -> anyhow::Result<String>| {
        let started = Instant::now();
        run()?;
        let seconds = started.elapsed().as_secs_f64();
        let names = rig.kubectl.run(&[
            "get",
            "configmaps",
            "--namespace=shop",
            "--selector=app",
            "--output=name",
        ])?;
        ensure!(names.lines().count() == OBJECTS, "objects are missing");
        Ok(seconds)
    };
    let [mut created, mut whole, mut single] = [const { Vec::new() }; 3];
    for _ in 0..ROUNDS {
        rig.kubectl.run(&["create", "namespace", "shop"])?;
        created.push(time(&|| rig.kubectl.run(&["create", "--filename", &file]))?);
        rig.kubectl.run(&["delete", "--raw", CONFIG_MAPS])?;
        single.push(time(&|| rig.podium(&["undelete", "--all", "--namespace", "shop", "--yes"]))?);
        rig.kubectl.run(&["delete", "namespace", "shop"])?;
        whole.push(time(&|| rig.podium(&["undelete", "namespace/shop", "--yes"]))?);
        rig.kubectl.run(&["delete", "namespace", "shop"])?;
        rig.podium(&["trash", "purge", "--all", "--yes"])?;
    }
    let mut table =
        Table::new("Undelete", &["deleted", "podium undelete, s", "kubectl create, s", "ratio"]);
    for (name, seconds) in [("with their namespace", whole), ("one by one", single)] {
        table.row(&[
            name.to_owned(),
            spread(&seconds, 1),
            spread(&created, 1),
            format!("{:.2}", median(&seconds) / median(&created)),
        ]);
    }
    Ok(table.finish())
}
