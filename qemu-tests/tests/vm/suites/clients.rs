//! Client compatibility suite, which generates the table in `docs/internals/clients.md`.
//!
//! `make suite ONLY=clients` runs it against the shipped image. `PODIUM_CLIENTS_KUBECONFIG` selects another cluster, such
//! as the hollow nodes of `cargo run -p podium-scale --example hollow`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::client_compat::{
    Client, HELM, KUBECTL, Language, ListeningCommand, STEPS, Table, files, in_parallel,
};
use podium_qemu_tests::docs;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, http_get, project, snapshot_options};
use podium_qemu_tests::tools::Tool;

use crate::suites::parameters;

/// The kubectl minor versions under test.
const VERSIONS: [u32; 4] = [31, 33, 35, 37];

/// A long-running command and the function that checks and times it.
type LongRunningCommand = (&'static str, fn(&Client) -> anyhow::Result<Duration>);

/// Commands that run until they are killed.
const LISTENING: [LongRunningCommand; 2] = [
    ("port-forward deployment/web :8080", |client| {
        let (started, namespace) = (Instant::now(), format!("{}-ports", client.namespace));
        client.tool.run(&["create", "namespace", &namespace])?;
        let web = files().join("web.yaml").display().to_string();
        client.tool.run(&["--namespace", &namespace, "apply", "-f", &web])?;
        let wait = ["--namespace", &namespace, "rollout", "status", "deployment/web", POD_LIMIT];
        client.tool.run(&wait)?;
        let forward =
            ListeningCommand::port_forward(&client.tool, &namespace, "deployment/web", 8080)?;
        let answer = http_get(forward.address()?, "/nothing")?;
        ensure!(answer.contains("404"), "{answer}");
        client.tool.run(&["delete", "namespace", &namespace, POD_LIMIT])?;
        Ok(started.elapsed())
    }),
    ("proxy --port=0", |client| {
        let started = Instant::now();
        let proxy = ListeningCommand::proxy(&client.tool, "--port=0")?;
        let answer = http_get(proxy.address()?, "/api")?;
        ensure!(answer.contains("APIVersions"), "{answer}");
        Ok(started.elapsed())
    }),
];

/// The cluster under test and the download cache.
struct TestEnv<'a> {
    kubeconfig: &'a Path,
    cache: &'a Path,
    node: &'a str,
}

#[test]
fn client_commands_succeed() -> anyhow::Result<()> {
    let root = project().join(".podium");
    let other_cluster = parameters::clients_kubeconfig();
    let page = parameters::clients_page();
    let (tables, page) = match &other_cluster {
        Some(kubeconfig) => {
            let cache = root.join("cache");
            let place = TestEnv { kubeconfig, cache: &cache, node: &parameters::clients_node()? };
            (all(&place)?, page)
        }
        None => {
            let rig = Rig::thaw(&snapshot_options("clients")?, 1)?;
            let layout = rig.cluster.layout();
            let (kubeconfig, cache) = (layout.kubeconfig(), layout.cache());
            let place = TestEnv { kubeconfig: &kubeconfig, cache: &cache, node: &machine_name(0) };
            let page = page.unwrap_or_else(|| project().join("docs/internals/clients.md"));
            (all(&place)?, Some(page))
        }
    };
    let told: String = tables.iter().map(Table::markdown).collect();
    let hollow = "\nOn a control plane without machines:\n";
    let text = if other_cluster.is_some() { hollow.to_owned() + &told } else { told };
    match page {
        Some(page) => docs::fill(&page, "clients", &(text + "\n"))?,
        None => println!("{text}"),
    }
    let failures: usize = tables.iter().map(Table::failures).sum();
    anyhow::ensure!(failures == 0, "{failures} client commands failed");
    Ok(())
}

fn all(place: &TestEnv<'_>) -> anyhow::Result<Vec<Table>> {
    let newest = VERSIONS[VERSIONS.len() - 1];
    let admin = Tool::kubectl(place.cache, newest, place.kubeconfig)?;
    let room = |namespace: &str| admin.run(&["create", "namespace", namespace]).map(drop);
    let kubectl = |minor: u32| {
        let tool = Tool::kubectl(place.cache, minor, place.kubeconfig)?;
        Ok(Client { tool, namespace: format!("kubectl-{minor}") })
    };
    let kubectl = VERSIONS.into_iter().map(kubectl).collect::<anyhow::Result<Vec<_>>>()?;
    let helm_of = |(minor, namespace): (u32, &str)| {
        room(namespace)?;
        let tool = Tool::helm(place.cache, minor, place.kubeconfig)?;
        Ok(Client { tool, namespace: namespace.to_owned() })
    };
    let helm = [(VERSIONS[0], "helm-3"), (newest, "helm-4")]
        .into_iter()
        .map(helm_of)
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut programs = Table::new(Language::ALL.map(|it| it.name().to_owned()).into());
    let mut cells = Vec::new();
    for language in Language::ALL {
        room(language.name())?;
        let ran = language.run(place.cache, place.kubeconfig);
        // If a client library cannot be installed, all its steps fail.
        let why = |error: anyhow::Error| STEPS.map(|_| Err(anyhow!("{error:#}"))).into();
        cells.push(ran.unwrap_or_else(why).into_iter());
    }
    for step in STEPS {
        let row = cells.iter_mut().map(|cells| cells.next().context("a step")?);
        programs.add(step, row.collect(), false)?;
    }
    let mut first = Table::of(&kubectl, KUBECTL, place.node, false)?;
    for (command, listen) in LISTENING {
        first.add(command, in_parallel(&kubectl, listen), false)?;
    }
    Ok(vec![first, Table::of(&helm, HELM, place.node, false)?, programs])
}
