//! Whole-cluster power loss tests: all data survives, even if clocks or addresses change.

use anyhow::{Context as _, ensure};
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, Scenario};
use serde_json::Value;

use super::ALL;

pub(crate) const SCENARIOS: [Scenario; 3] = [
    ("all machines lose their power and nothing is lost", nothing_is_lost),
    ("clocks that are wrong keep nobody apart", clocks_may_be_wrong),
    ("machines with other addresses find each other", addresses_may_change),
];

/// State that must survive the power loss.
#[derive(Debug, PartialEq, Eq)]
struct Baseline {
    service: Value,
    deployment: Value,
    nodes: Vec<Value>,
}

impl Baseline {
    fn read(rig: &mut Rig) -> anyhow::Result<Self> {
        let mut get = |path: &str| rig.cluster.api()?.get(path)?.json();
        let service = get("/api/v1/namespaces/default/services/redis-master")?;
        let deployment = get("/apis/apps/v1/namespaces/default/deployments/redis-master")?;
        let identity = |it: &Value| {
            serde_json::json!([it["metadata"]["name"], it["metadata"]["uid"], it["spec"]])
        };
        let nodes = rig.list("/api/v1/nodes")?;
        Ok(Self {
            service: identity(&service),
            deployment: identity(&deployment),
            nodes: nodes
                .iter()
                .map(|it| serde_json::json!([it["metadata"]["uid"], it["spec"]["podCIDR"]]))
                .collect(),
        })
    }
}

/// Cuts all power under write load, applies `change`, and powers on again.
fn off_and_on(
    rig: &mut Rig,
    change: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    rig.wait_for_answers(&ALL)?;
    // The client pod has no controller, so it is gone if its node was declared dead.
    if rig.machine_of("client").is_err() {
        rig.apply(CLIENT)?;
    }
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    let before = Baseline::read(rig)?;
    let acknowledged = write(rig)?;
    rig.cut_all_power()?;
    change(rig)?;
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    rig.wait_for_answers(&ALL)?;
    let revision = revision(rig)?;
    ensure!(revision >= acknowledged, "revision {revision} after {acknowledged}");
    ensure!(Baseline::read(rig)? == before, "{:?} is not {before:?}", Baseline::read(rig)?);
    rig.kubectl.run(&["rollout", "status", "deployment/redis-master", POD_LIMIT])?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    rig.wait_for_redis("redis-master", podium_qemu_tests::scenario::WAIT_TIMEOUT)?;
    Ok(())
}

/// Performs a write and returns its revision.
fn write(rig: &mut Rig) -> anyhow::Result<u64> {
    let object = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: last}\ndata: {key: value}\n";
    rig.kubectl.run(&["delete", "configmap", "last", "--ignore-not-found"])?;
    rig.kubectl.feed(&["create", "-f", "-"], object)?;
    revision(rig)
}

fn revision(rig: &mut Rig) -> anyhow::Result<u64> {
    let last = rig.cluster.api()?.get("/api/v1/namespaces/default/configmaps/last")?.json()?;
    let list = rig.cluster.api()?.get("/api/v1/namespaces/default/configmaps")?.json()?;
    ensure!(last["data"]["key"] == "value", "{last}");
    let revision = list.pointer("/metadata/resourceVersion").and_then(Value::as_str);
    Ok(revision.context("a list has a revision")?.parse()?)
}

fn nothing_is_lost(rig: &mut Rig) -> anyhow::Result<()> {
    off_and_on(rig, |_| Ok(()))
}

fn clocks_may_be_wrong(rig: &mut Rig) -> anyhow::Result<()> {
    let ahead = in_thirty_days()?;
    off_and_on(rig, |rig| {
        // Disable NTP, so that the clocks stay wrong.
        rig.cluster.inject(&Fault::Time(None))?;
        for machine in ALL {
            rig.cluster.inject(&Fault::Clock(machine, Some(ahead.clone())))?;
        }
        rig.cluster.inject(&Fault::Clock(1, Some("1970-01-01".to_owned())))
    })?;
    rig.wait_for_line(1, &["clock", "build"]).map(|_| ())
}

/// Also restores the clocks, which is another large jump.
fn addresses_may_change(rig: &mut Rig) -> anyhow::Result<()> {
    off_and_on(rig, |rig| {
        rig.cluster.inject(&Fault::Readdress)?;
        rig.cluster.inject(&Fault::Time(Some(0)))?;
        ALL.into_iter().try_for_each(|machine| rig.cluster.inject(&Fault::Clock(machine, None)))
    })?;
    let address = rig.cluster.address(0).to_string();
    ensure!(address.starts_with("10.77.0.1") && address != "10.77.0.10", "{address}");
    Ok(())
}

/// Returns the date in thirty days, formatted for QEMU's `-rtc base=`.
fn in_thirty_days() -> anyhow::Result<String> {
    let mut date = std::process::Command::new("date");
    date.args(["--utc", "--date=30 days", "+%Y-%m-%dT%H:%M:%S"]);
    Ok(String::from_utf8(podium_local_cluster::debian::run(date)?)?.trim().to_owned())
}
