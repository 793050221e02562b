//! Test that the `podium` CLI works with only a kubeconfig, from an empty directory.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::{Rig, Scenario, refused};
use serde_json::Value;

pub(crate) const SCENARIOS: [Scenario; 1] =
    [("the command needs nothing but a kubeconfig", the_command_needs_nothing_but_a_kubeconfig)];

fn the_command_needs_nothing_but_a_kubeconfig(rig: &mut Rig) -> anyhow::Result<()> {
    let home = tempfile::tempdir()?;
    let run = |words: &str| podium(home.path(), words);
    let json = |words: &str| {
        anyhow::Ok(serde_json::from_str::<Value>(&run(&format!("{words} -o json"))?)?)
    };
    let (first, second) = (rig.cluster.api_address(0), rig.cluster.api_address(1));
    let secrets = rig.cluster.layout().cluster().display().to_string();
    run(&format!(
        "kubeconfig --merge --name three --credentials {secrets} --endpoint {first},{second}"
    ))?;
    let file = home.path().join(".kube/config");
    let nodes = rig.kubectl.run(&["--kubeconfig", &file.display().to_string(), "get", "nodes"])?;
    ensure!(nodes.contains("n3"), "kubectl does not take what was merged: {nodes}");
    // Make the kubeconfig's first server unreachable.
    let text = std::fs::read_to_string(&file)?;
    ensure!(text.contains(&first.to_string()), "no {first} in the kubeconfig");
    std::fs::write(&file, text.replace(&first.to_string(), "127.0.0.1:1"))?;

    let status = run("status --check")?;
    ensure!(status.starts_with("cluster three: 3 of 3 nodes Ready"), "{status}");
    ensure!(json("voters")?["mayFail"] == 1, "{}", run("voters")?);
    ensure!(!run("logs n3")?.is_empty(), "n3 has said nothing");
    ensure!(run("machine config n3")?.contains("token"), "n3 has no config");
    ensure!(json("upgrade")?["machines"][2]["name"] == "n3", "{}", run("upgrade")?);
    refused(run("recover"), "leads")?;
    rig.until("top has measured every node", |_| {
        let sight = json("top")?;
        let is_measured =
            |node: usize| sight["nodes"][node]["usage"]["memoryBytes"].as_i64() > Some(0);
        ensure!((0..3).all(is_measured) && sight["missing"][0].is_null(), "{sight}");
        Ok(Some(()))
    })?;

    run("user add carl --role view --namespace kube-system --out carl")?;
    rig.until("carl sees his pods", |_| run("top --kubeconfig carl").map(Some))?;
    refused(run("voters --kubeconfig carl"), "exit status: 4")?;
    run("user remove carl")?;
    run("kubeconfig --remove --name three")?;
    refused(run("status"), "exit status: 3")?;
    ensure!(!home.path().join(".podium").exists(), "it has made a rig's folder");
    Ok(())
}

fn podium(home: &Path, words: &str) -> anyhow::Result<String> {
    let program = std::env::var_os("PODIUM").context("PODIUM names the program (make sets it)")?;
    let mut command = Command::new(program);
    command.args(words.split(' ')).current_dir(home).env_clear().env("HOME", home);
    Ok(String::from_utf8(debian::run(command)?)?)
}
