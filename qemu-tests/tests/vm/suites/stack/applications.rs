//! Installation and health checks of the stack's applications.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::image_recipe::Recipe;
use podium_qemu_tests::scenario::{Rig, project};
use podium_qemu_tests::tutorial_images::PATRONI;
use serde_json::Value;

const ARGO_CD: Recipe = Recipe {
    name: "argocd",
    reference: "docker.io/podium-test/argocd:1",
    packages: "git libpcre2-8-0",
    paths: "usr/bin/git usr/lib/git-core usr/share/git-core",
    ours: "",
    tools: "argocd",
    command: "argocd",
};
const VAULT: Recipe = Recipe {
    name: "vault",
    reference: "docker.io/podium-test/vault:1",
    packages: "",
    paths: "",
    ours: "",
    tools: "vault",
    command: "vault",
};
const PROMETHEUS: Recipe = Recipe {
    name: "prometheus",
    reference: "docker.io/podium-test/prometheus:1",
    tools: "prometheus",
    command: "prometheus",
    ..VAULT
};

const APPLICATIONS: &str = "/apis/argoproj.io/v1alpha1/applications";
const TARGETS_UP: &str =
    "/api/v1/namespaces/monitoring/services/prometheus:9090/proxy/api/v1/query?query=sum(up)";
/// Three API servers and three Patroni members.
const TARGETS: &str = "6";

pub(super) fn write_images() -> anyhow::Result<Vec<PathBuf>> {
    [ARGO_CD, PATRONI, VAULT, PROMETHEUS].iter().map(Recipe::write).collect()
}

/// Installs Argo CD and its Git repository, and waits for the database that it deploys.
pub(super) fn install(rig: &mut Rig) -> anyhow::Result<()> {
    let fixtures = project().join("qemu-tests/fixtures/stack");
    for namespace in ["argocd", "shop", "vault", "monitoring"] {
        rig.kubectl.run(&["create", "namespace", namespace])?;
    }
    let files = format!("--from-file={}", fixtures.join("repository").display());
    rig.kubectl_in("argocd", &["create", "configmap", "repository", &files])?;
    let manifests = fixtures.join("argocd.yaml").display().to_string();
    // The first attempt precedes the CRDs.
    rig.until("Argo CD's objects", |rig| {
        rig.kubectl_in("argocd", &["apply", "-f", &manifests]).map(Some)
    })?;
    rig.until("the first sync", |rig| {
        rig.kubectl_in("shop", &["get", "deployment/web"]).map(Some)
    })?;
    query(rig, "create table if not exists orders (id uuid primary key default gen_random_uuid())")
        .map(drop)
}

/// Runs a statement on the primary. It may run more than once.
pub(super) fn query(rig: &mut Rig, statement: &str) -> anyhow::Result<String> {
    rig.until(statement, |rig| {
        rig.kubectl_in("shop", &["exec", "deployment/web", "--", "/www/cgi-bin/query", statement])
            .map(Some)
    })
}

fn wait_for_standbys(rig: &mut Rig) -> anyhow::Result<()> {
    rig.until("two standbys, one of them synchronous", |rig| {
        let standbys =
            query(rig, "select sync_state from pg_stat_replication where state = 'streaming'")?;
        ensure!(
            standbys.lines().count() == 2 && standbys.lines().any(|state| state == "sync"),
            "{standbys:?}"
        );
        Ok(Some(()))
    })
}

/// Makes each member on an old timeline copy the database again, as `patronictl reinit` does. Fails if there is none.
///
/// Patroni does not rewind a former primary whose log ends one record after the fork.
fn reinitialize_diverged_members(rig: &mut Rig) -> anyhow::Result<()> {
    let mut timelines = Vec::new();
    for member in 0..3 {
        let api = format!("/api/v1/namespaces/shop/pods/database-{member}:8008/proxy");
        let status: Value = rig.cluster.api()?.get(&format!("{api}/patroni"))?.json()?;
        timelines.push((api, status["timeline"].as_u64()));
    }
    let newest = timelines.iter().filter_map(|(_, timeline)| *timeline).max();
    timelines.retain(|(_, timeline)| *timeline < newest);
    ensure!(!timelines.is_empty(), "all members are on one timeline");
    for (api, timeline) in timelines {
        println!("{api} is on timeline {timeline:?}, not {newest:?}; reinitializing it");
        let path = format!("{api}/reinitialize");
        rig.kubectl.feed(&["create", "--raw", &path, "-f", "-"], r#"{"force":true}"#)?;
    }
    Ok(())
}

pub(super) fn wait_until_healthy(rig: &mut Rig) -> anyhow::Result<()> {
    if let Err(timeout) = wait_for_standbys(rig) {
        reinitialize_diverged_members(rig).context(timeout)?;
        wait_for_standbys(rig)?;
    }
    // Patroni fails over only to a standby that it has recorded, which it does some seconds after a promotion.
    rig.until("Patroni to record the synchronous standby", |rig| {
        let actual = query(
            rig,
            "select application_name from pg_stat_replication where sync_state = 'sync'",
        )?;
        let field = "--output=jsonpath={.metadata.annotations.sync_standby}";
        let recorded = rig.kubectl_in("shop", &["get", "endpoints/database-sync", field])?;
        ensure!(
            !recorded.is_empty() && recorded.trim() == actual.trim(),
            "{recorded:?} is not {actual:?}"
        );
        Ok(Some(()))
    })?;
    // Argo CD removes the annotation, which shows that the status is current.
    rig.until("a refresh", |rig| {
        rig.kubectl_in(
            "argocd",
            &["annotate", "--overwrite", "application/stack", "argocd.argoproj.io/refresh=normal"],
        )
        .map(Some)
    })?;
    rig.until("Argo CD to be Synced and Healthy", |rig| {
        let application = rig.list(APPLICATIONS)?.pop().unwrap_or_default();
        let status = &application["status"];
        ensure!(
            application["metadata"]["annotations"]["argocd.argoproj.io/refresh"].is_null(),
            "the refresh is pending"
        );
        ensure!(
            status["sync"]["status"] == "Synced" && status["health"]["status"] == "Healthy",
            "{status}"
        );
        Ok(Some(()))
    })?;
    rig.until("Prometheus to scrape all targets", |rig| {
        let response: Value = rig.cluster.api()?.get(TARGETS_UP)?.json()?;
        ensure!(response["data"]["result"][0]["value"][1] == TARGETS, "{response}");
        Ok(Some(()))
    })
}
