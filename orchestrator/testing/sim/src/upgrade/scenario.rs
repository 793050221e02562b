//! Upgrade scenario: an administrator requests, stages, changes and rolls back versions, some of which are rejected or fail to boot. All
//! faults are active, and the leader sometimes crashes right after a step.

use std::time::Duration;

use podium_api::User;
use podium_types::kind::resources;
use podium_types::kinds::podium::cluster_upgrade::RETRY_ANNOTATION;
use podium_types::kinds::podium::machine_operation::{DISRUPTION, Disruption};
use podium_types::{GroupResource, ObjectKey, OsPhase, OsRelease};
use serde_json::{Value, json};

use super::checker::{Machine, UpgradeChecker, is_cordoned};
use super::{VersionFaults, release};
use crate::api_client::{ApiClient, Request};
use crate::cluster::{Cluster, FIRST_CLIENT};
use crate::consistency::Violation;
use crate::executor::{self, Incarnation};
use crate::invariants::{number, text};
use crate::nemesis::Nemesis;
use crate::run::{check, mend, prove};
use crate::runtime::{Sleep, spawn_in};
use crate::workload::Clients;

/// The mean time between two steps.
const STEP: Duration = Duration::from_millis(220);
/// Inverse fault rate. It is lower than in other runs, so that a version can stay healthy for thirty seconds.
const FAULT_ONE_IN: u64 = 250;
/// On average, a store client acts in one step out of this many.
const CLIENT_ONE_IN: u64 = 4;
/// On average, the leader crashes after one in this many of its upgrade steps.
const DEATH_ONE_IN: u64 = 12;
/// On average, the administrator checks the upgrade in one step out of this many.
const LOOK_ONE_IN: u64 = 100;
/// On average, a reboot or a patch is requested or cancelled in one step out of this many.
const OTHER_WORK_ONE_IN: u64 = 250;
/// Timeout for a full rollout, three failed boots and a rollback.
const ENDS: Duration = Duration::from_secs(2_400);

/// Applications: name, replicas and allowed disruptions.
const APPS: [(&str, u64, u64); 2] = [("web", 3, 1), (FIXED, 1, 0)];
/// The application whose pod cannot be evicted.
const FIXED: &str = "fixed";

struct Scenario<'a> {
    cluster: &'a Cluster,
    clients: Clients,
    access: ApiClient,
    judge: UpgradeChecker,
    newest: u64,
    /// The number of upgrade requests so far.
    asked: u64,
    /// The upgrade instructions that the leader has given to the machines so far.
    told: Vec<Value>,
}

/// Runs for `steps` steps, and then until all machines run a good version.
pub(crate) async fn live(cluster: &Cluster, steps: u64) -> Result<(), Violation> {
    for node in cluster.numbers() {
        cluster.boot(node);
    }
    let mut story = Scenario {
        cluster,
        clients: Clients::new(cluster.clone()),
        access: ApiClient::new(cluster.clone(), FIRST_CLIENT + 1, User::admin()),
        judge: UpgradeChecker::default(),
        newest: 1,
        asked: 0,
        told: Vec::new(),
    };
    for (app, replicas, spare) in APPS {
        story.ask_api(create(resources::DEPLOYMENTS, deployment(app, replicas)));
        story.ask_api(create(resources::POD_DISRUPTION_BUDGETS, budget(app, spare)));
    }
    let mut nemesis = Nemesis::new(cluster.clone());
    for _ in 0..steps {
        if executor::with(|core| core.one_in(FAULT_ONE_IN)) {
            nemesis.strike();
        }
        if executor::with(|core| core.one_in(LOOK_ONE_IN)) {
            story.administer();
        }
        if below(OTHER_WORK_ONE_IN) == 0 {
            story.request_other_work();
        }
        story.strike_leader();
        story.step().await?;
    }
    mend(cluster).await;
    story.settle(None).await?;
    // Without faults, a good version must reach all machines from any state.
    cluster.fleet().fates.clear();
    story.newest += 1;
    let good = release(story.newest);
    let asked = story.wish(&good, true);
    story.access.insist(asked).await;
    story.settle(Some(&good)).await?;
    prove(cluster).await
}

fn below(bound: u64) -> u64 {
    executor::with(|core| core.below(bound))
}

fn create(resource: GroupResource, object: Value) -> Request {
    Request::Create { resource, object }
}

fn deployment(app: &str, replicas: u64) -> Value {
    let container = json!({
        "name": "main", "image": "image:1", "resources": {"requests": {"cpu": "100m"}},
    });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": app, "namespace": "default"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": app}},
            "template": {"metadata": {"labels": {"app": app}}, "spec": {"containers": [container]}},
        },
    })
}

fn budget(app: &str, spare: u64) -> Value {
    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": app, "namespace": "default"},
        "spec": {"maxUnavailable": spare, "selector": {"matchLabels": {"app": app}}},
    })
}

fn upgrade_key() -> ObjectKey {
    ObjectKey::new(resources::CLUSTER_UPGRADES, "", "cluster")
}

impl Scenario<'_> {
    /// Advances time, runs clients and checks the invariants.
    async fn step(&mut self) -> Result<(), Violation> {
        Sleep::after(executor::with(|core| core.between(Duration::ZERO, STEP * 2))).await;
        if executor::with(|core| core.one_in(CLIENT_ONE_IN)) {
            self.clients.act();
        }
        self.judge.look(self.cluster)?;
        check(self.cluster)
    }

    /// Sends an API request in the background, with retries.
    fn ask_api(&self, request: Request) {
        let access = self.access.clone();
        drop(spawn_in(Incarnation::HARNESS, async move { access.insist(request).await }));
    }

    fn upgrade(&self) -> Option<Value> {
        self.cluster.rules().objects().get(&upgrade_key()).cloned()
    }

    /// Builds the API request for an upgrade to this release.
    fn wish(&mut self, of: &OsRelease, applies: bool) -> Request {
        self.asked += 1;
        let object = json!({
            "apiVersion": "podium.dev/v1", "kind": "ClusterUpgrade",
            "metadata": {"name": "cluster", "annotations": {RETRY_ANNOTATION: self.asked.to_string()}},
            "spec": {
                "version": of.version, "image": {"digest": of.image.digest},
                "apply": applies, "maxUnavailable": 1 + below(2),
            },
        });
        tracing::info!(version = of.version, applies, "is asked for");
        match self.upgrade() {
            None => create(resources::CLUSTER_UPGRADES, object),
            Some(_) => Request::Update { key: upgrade_key(), part: None, object },
        }
    }

    /// Takes an administrator action based on the upgrade's status.
    fn administer(&mut self) {
        self.unblock(2);
        let is_over = self.upgrade().is_none_or(|upgrade| !is_progressing(&upgrade));
        if !is_over && !self.waits_for_somebody() && below(20) > 0 {
            return;
        }
        let before = self.upgrade().and_then(|upgrade| {
            let number =
                text(&upgrade, "/status/before/version").split('.').nth(1)?.parse().ok()?;
            Some(release(number))
        });
        let wanted = match (below(5), before) {
            (0, Some(before)) => before,
            (1, _) => release(self.newest),
            _ => {
                self.newest += 1;
                let newest = release(self.newest);
                self.cluster.fleet().fates.insert(newest.version.clone(), self.draw_fate());
                newest
            }
        };
        let wish = self.wish(&wanted, below(6) > 0);
        self.ask_api(wish);
    }

    fn request_other_work(&self) {
        let rules = self.cluster.rules();
        let machines: Vec<_> = rules.of("machines").filter(|_| below(2) == 0).collect();
        let operation = rules.of("machineoperations").last().map(|(key, _)| key.clone());
        let request = match (below(5), machines.first(), operation) {
            (0, _, Some(key)) => {
                Request::Delete { key, uid: None, grace_seconds: None, propagation: None }
            }
            (1 | 2, Some((key, machine)), _) if Disruption::read(machine).is_none() => {
                let metadata = json!({"resourceVersion": machine["metadata"]["resourceVersion"], "annotations": {DISRUPTION: "{}"}});
                Request::Patch {
                    key: (*key).clone(),
                    part: None,
                    patch: json!({"metadata": metadata}),
                }
            }
            (_, None, _) => return,
            _ => {
                let names: Vec<&String> = machines.iter().map(|(key, _)| &key.name).collect();
                let spec = json!({"action": "Reboot", "machines": names, "timeoutSeconds": 30 << below(3)});
                create(
                    resources::MACHINE_OPERATIONS,
                    json!({"apiVersion": "podium.dev/v1", "kind": "MachineOperation", "metadata": {"generateName": "reboot-"}, "spec": spec}),
                )
            }
        };
        let access = self.access.clone();
        drop(spawn_in(Incarnation::HARNESS, async move { access.call(request).await }));
    }

    fn find_other_work(&self) -> Option<String> {
        let rules = self.cluster.rules();
        let running = rules
            .of("machineoperations")
            .find(|(_, operation)| ["", "Running"].contains(&text(operation, "/status/phase")));
        let (key, object) = running.or_else(|| {
            rules.of("machines").find(|(_, machine)| Disruption::read(machine).is_some())
        })?;
        Some(format!("{key} is not finished: {object}"))
    }

    /// Draws the defects of a new version. A third of all versions have none.
    fn draw_fate(&self) -> VersionFaults {
        let numbers = self.cluster.numbers();
        let one = numbers.get(usize::try_from(below(numbers.len() as u64)).unwrap_or(0)).copied();
        match below(6) {
            0 => VersionFaults { refuse: one.into_iter().collect(), ..VersionFaults::default() },
            1 => VersionFaults { fail: numbers.into_iter().collect(), ..VersionFaults::default() },
            2 | 3 => VersionFaults { fail: one.into_iter().collect(), ..VersionFaults::default() },
            _ => VersionFaults::default(),
        }
    }

    /// Randomly deletes a blocking PodDisruptionBudget, and later recreates it.
    fn unblock(&self, once_in: u64) {
        let waits = self.upgrade().map(|upgrade| upgrade["status"]["waitsFor"].to_string());
        let is_named = waits.is_some_and(|waits| waits.contains(FIXED));
        let key = ObjectKey::new(resources::POD_DISRUPTION_BUDGETS, "default", FIXED);
        let is_there = self.cluster.rules().objects().contains_key(&key);
        if is_named && is_there && below(once_in) == 0 {
            self.ask_api(Request::Delete {
                key,
                uid: None,
                grace_seconds: None,
                propagation: None,
            });
        } else if !is_there && once_in > 1 && below(10) == 0 {
            self.ask_api(create(resources::POD_DISRUPTION_BUDGETS, budget(FIXED, 0)));
        }
    }

    /// Returns whether the upgrade needs an administrator: an image was rejected, a rollback failed, or only the last machine failed.
    fn waits_for_somebody(&self) -> bool {
        let rules = self.cluster.rules();
        let Some(upgrade) = rules.objects().get(&upgrade_key()) else { return true };
        let generation = number(upgrade, "/metadata/generation").unwrap_or_default();
        let waits = |machine: &Machine| match machine.status.phase {
            OsPhase::Refused => true,
            OsPhase::FellBack => {
                machine.status.running.digest == text(upgrade, "/spec/image/digest")
                    || holds(upgrade, "Done")
            }
            _ => false,
        };
        let mut machines = Machine::all(&rules).into_iter();
        machines.any(|machine| machine.status.generation == generation && waits(&machine))
    }

    /// Randomly crashes the leader after an upgrade step.
    fn strike_leader(&mut self) {
        let told: Vec<Value> = {
            let rules = self.cluster.rules();
            let machines = rules.of("machines").map(|(_, machine)| machine["spec"]["os"].clone());
            let nodes = rules.of("nodes").map(|(_, node)| Value::from(is_cordoned(node)));
            machines.chain(nodes).collect()
        };
        if told == self.told {
            return;
        }
        self.told = told;
        let Some(leader) = self.cluster.leader().filter(|_| below(DEATH_ONE_IN) == 0) else {
            return;
        };
        let (cluster, off) = (self.cluster.clone(), Duration::from_secs(1 + below(10)));
        drop(spawn_in(Incarnation::HARNESS, async move {
            Sleep::after(off).await;
            cluster.boot(leader);
        }));
        self.cluster.crash(leader);
    }

    /// Waits for the upgrade to finish, successfully if `good` is set.
    async fn settle(&mut self, good: Option<&OsRelease>) -> Result<(), Violation> {
        let end = executor::with(|core| core.now()) + ENDS;
        while let Some(unrest) = self.unrest(good).or_else(|| self.find_other_work()) {
            if executor::with(|core| core.now()) > end {
                let upgrade = self.upgrade().unwrap_or_default();
                let (machines, nodes) = (self.describe(), self.cluster.describe());
                let what = format!("{unrest}: {}{machines}\n{nodes}", upgrade["status"]);
                return Err(Violation::Stuck(what));
            }
            self.unblock(1);
            self.step().await?;
        }
        Ok(())
    }

    /// Describes each machine's upgrade instructions (`spec.os`) and status.
    fn describe(&self) -> String {
        let rules = self.cluster.rules();
        let say = |(key, machine): (&ObjectKey, &Value)| {
            format!("\n{}: {} {}", key.name, machine["spec"]["os"], machine["status"]["os"])
        };
        rules.of("machines").map(say).collect()
    }

    fn unrest(&self, good: Option<&OsRelease>) -> Option<String> {
        let upgrade = self.upgrade()?;
        let version = text(&upgrade, "/spec/version").to_owned();
        if good.is_some_and(|good| good.version != version) {
            return Some("it is not known yet what was asked for".to_owned());
        }
        if good.is_none() && self.waits_for_somebody() {
            return None;
        }
        let rules = self.cluster.rules();
        if let Some((key, _)) = rules.of("nodes").find(|(_, node)| is_cordoned(node)) {
            return Some(format!("{} is cordoned", key.name));
        }
        drop(rules);
        let has_failed = upgrade.pointer("/status/failed").is_some();
        if good.is_some() && has_failed {
            return Some(format!("{version} is good, and is said to have failed"));
        }
        let applies = upgrade.pointer("/spec/apply") != Some(&Value::Bool(false));
        let fleet = self.cluster.fleet();
        for node in self.cluster.numbers() {
            let runs = fleet.blessed(node) == Some(&*version);
            if has_failed && runs {
                return Some(format!("node {node} runs {version}, which has failed"));
            }
            if !has_failed && applies && !runs {
                return Some(format!("node {node} does not run {version}"));
            }
        }
        is_progressing(&upgrade).then(|| "it is not over".to_owned())
    }
}

/// Returns whether the latest request is still in progress.
fn is_progressing(upgrade: &Value) -> bool {
    let known = number(upgrade, "/status/observedGeneration");
    holds(upgrade, "Progressing") || known != number(upgrade, "/metadata/generation")
}

/// Returns whether this status condition is true.
fn holds(upgrade: &Value, condition: &str) -> bool {
    let conditions = upgrade.pointer("/status/conditions").and_then(Value::as_array);
    conditions.into_iter().flatten().any(|it| it["type"] == condition && it["status"] == "True")
}
